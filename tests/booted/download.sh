#!/bin/sh
# Builds a Debian system in DIRECTORY/SUITE/root that has the pages' packages and wheels in its caches, but has not
# installed them. The system gets a copy of PYTHON, because Debian's own is too old.
#
#     download.sh DIRECTORY SUITE PYTHON
#
# Concurrent runs can share DIRECTORY, because each part is built under a lock and never changes afterwards.
set -euf
downloads=$1 suite=$2 python=$3
scripts=$(realpath "$(dirname "$0")/../../scripts")

packages='zookeeper wget postgresql redis-server'
wheels='hatchling hatch-fancy-pypi-readme kazoo msgpack redis psycopg[binary] psycopg-pool stamina typer rich'

# once NAME FUNCTION: run FUNCTION in the new directory NAME, unless another run has completed it.
once() (
    cd "$downloads"
    exec 9>"$1.lock"
    flock 9
    [ ! -e "$1/ready" ] || exit 0
    rm -rf --one-file-system "$1"
    mkdir "$1"
    cd "$1"
    "$2"
    touch ready
)

# The tools are only unpacked, so that this computer's packages stay as they are.
unpack_tools() {
    apt-get download debootstrap libsystemd-shared systemd-container
    find . -maxdepth 1 -name '*.deb' -print0 | xargs -0 -I{} dpkg-deb --extract {} .
}

build_system() {
    # shellcheck disable=SC2016  # apt expands this
    mirror=$(apt-get indextargets --no-release-info --format '$(RELEASE) $(REPO_URI)' |
        awk '$1 ~ /^(bookworm|trixie|forky|stable)$/ { print $2; exit }')
    DEBOOTSTRAP_DIR=$downloads/tools/usr/share/debootstrap ../tools/usr/sbin/debootstrap --include=dbus \
        "$suite" root "${mirror:?apt has no Debian mirror among its sources}"
    cat >apt.conf <<END
Dir::Etc::SourceList "$PWD/root/etc/apt/sources.list";
Dir::Etc::SourceParts "-";
Dir::State "$PWD/root/var/lib/apt";
Dir::State::status "$PWD/root/var/lib/dpkg/status";
Dir::Cache "$PWD/root/var/cache/apt";
APT::Install-Recommends "true";
#clear APT::Update;
END
    apt-get -c apt.conf clean
    apt-get -c apt.conf update --error-on=any
    # shellcheck disable=SC2086  # word splitting is intended
    apt-get -c apt.conf install --download-only --yes $packages
    # shellcheck disable=SC2086
    TMPDIR=$PWD "$python" -m pip download --no-cache-dir --disable-pip-version-check --dest root/var/cache/wheels \
        --only-binary :all: $wheels
    "$scripts/copy-python.sh" "$python" root
}

mkdir -p "$downloads"
if [ ! -O "$downloads" ]; then
    echo "$downloads must belong to root, because root runs the programs in it" >&2
    exit 1
fi
once tools unpack_tools
once "$suite" build_system
