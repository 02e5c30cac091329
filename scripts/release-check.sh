#!/usr/bin/env bash
# Runs the checks for a release on a fresh clone of HEAD: release-check.sh [STEP...], by default all steps.
#
# A failed step does not stop the others. Results and logs are kept per commit in build/release-check, so the final
# table also shows the steps that earlier calls ran. Needs the network and micromamba, and root for Ceph, Debian and
# the booted machines.
set -u

steps=(demo ci docs test-current test-newest test-lowest test-ceph test-booted debian-13 campaign long)

cd "$(dirname "$0")/.." || exit
root=$PWD
commit=$(git rev-parse --short HEAD) || exit
results=$root/build/release-check/$commit
work=$(mktemp -d /var/tmp/zkfence-release.XXXXXX) || exit
trap 'rm -rf --one-file-system "$work"' EXIT
chmod 755 "$work" # some tests run Python as another user
unset ARGS TESTS MAKEFLAGS # the variables of `make release-check` must not reach the steps' own make

run() {
    [ -d "$work/clone" ] || git clone --quiet --no-checkout "$root" "$work/clone" # the steps share its set-up
    cd "$work/clone"
    git checkout --quiet "$commit"
    case $1 in
        ci) bash .ci/run ;;
        debian-12) scripts/fresh-debian.sh bookworm "$work/$1" ;;
        debian-13) scripts/fresh-debian.sh trixie "$work/$1" ;;
        test-booted) make "$1" || { cp -r build/booted "$results"; false; } ;; # keep the machines' logs
        *) make "$1" ;;
    esac
}

[ $# -gt 0 ] || set -- "${steps[@]}"
for step; do
    if [[ " ${steps[*]} debian-12 " != *" $step "* ]]; then
        echo "unknown step '$step'; choose from: ${steps[*]}" >&2
        exit 2
    fi
done
[ -z "$(git status --porcelain)" ] || echo "warning: checking commit $commit, without your uncommitted changes" >&2

mkdir -p "$results"
status=0
for step; do
    echo "== $step"
    echo failed >"$results/$step.result" # also the result of an interrupted step
    (set -e; run "$step") </dev/null 2>&1 | tee "$results/$step.log"
    if [ "${PIPESTATUS[0]}" = 0 ]; then echo passed >"$results/$step.result"; else status=1; fi
done

printf '\nCommit %s; the logs are in %s\n' "$commit" "$results"
{ printf '%s\n' "${steps[@]}"; basename -s .result "$results"/*.result; } | awk '!seen[$0]++' | while read -r step; do
    printf '  %-18s %s\n' "$step" "$(cat "$results/$step.result" 2>/dev/null || echo 'not run')"
done
exit "$status"
