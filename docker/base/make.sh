#!/bin/sh
# Ensures that the debian:SUITE-slim base images exist. Pulls them if a registry is reachable, and otherwise builds them
# from Debian packages, which requires root and debootstrap. The default suite is the one that our images use.
set -eu

info() {
    echo "$*" >&2
}

# make SUITE IMAGE: build a minimal image without documentation, like the official one.
make() {
    info "$2 cannot be pulled; building it from Debian's packages"
    if [ "$(id -u)" != 0 ] || ! command -v debootstrap >/dev/null; then
        info 'this requires root and debootstrap: run `apt-get install --no-remove debootstrap`, then retry as root'
        exit 1
    fi
    mkdir -p "$root/etc/dpkg/dpkg.cfg.d" "$root/etc/apt/apt.conf.d"
    printf '%s\n' force-unsafe-io 'path-exclude /usr/share/doc/*' 'path-exclude /usr/share/man/*' \
        'path-exclude /usr/share/locale/*' >"$root/etc/dpkg/dpkg.cfg.d/image"
    echo 'APT::Keep-Downloaded-Packages "false";
DPkg::Post-Invoke { "rm -f /var/cache/apt/archives/*.deb"; };' >"$root/etc/apt/apt.conf.d/image"
    debootstrap --variant=minbase "$1" "$root" >"$root/log" || {
        tail -n 20 "$root/log" >&2
        exit 1
    }
    (cd "$root" && rm -rf log var/log/* var/cache/apt/* var/lib/apt/lists/* usr/share/doc/* usr/share/man/* usr/share/locale/*)
    tar -C "$root" -c . | docker import --change 'CMD ["bash"]' - "$2" >/dev/null
    rm -rf "$root"
}

[ $# -gt 0 ] || set -- trixie
root=$(mktemp -d)
trap 'rm -rf "$root"' EXIT
for suite; do
    image=debian:$suite-slim
    docker image inspect "$image" >/dev/null 2>&1 || docker pull --quiet "$image" 2>/dev/null || make "$suite" "$image"
done
