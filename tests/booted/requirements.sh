#!/bin/sh
# Stops `make test-booted` before it installs or downloads anything, if this computer cannot boot the machines.
set -u

needs() {
    echo "make test-booted needs $*" >&2
    exit 1
}

[ "$(id -u)" = 0 ] || needs 'root to boot its machines; run it again with sudo'
unshare --cgroup --net --ipc --uts --pid --fork --mount-proc unshare --user true ||
    needs 'to create namespaces, which this system does not allow; run it outside a container'
[ -w "$(findmnt --first-only --noheadings --types cgroup2 --output TARGET)" ] ||
    needs 'a writable cgroup2 file system; run it outside a container'
for program in apt-get git ip wget; do
    command -v $program >/dev/null || needs "$program; run it on Debian with the packages git, iproute2 and wget"
done
