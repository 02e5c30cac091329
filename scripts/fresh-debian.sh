#!/bin/sh
# Runs the README's two commands on a clone of HEAD, as an ordinary user with sudo on a minimal Debian. Needs root.
#
#     fresh-debian.sh SUITE DIRECTORY     installs the system in DIRECTORY, which must not exist yet
#
# If PYTHON is set, the system gets a copy of that interpreter, and its set-up does not download one.
set -eu

system=$(realpath "${2:?usage: fresh-debian.sh SUITE DIRECTORY}")
cd "$(dirname "$0")/.."
if [ "$(id -u)" != 0 ]; then
    echo 'debootstrap and chroot need root; run this step again with sudo' >&2
    exit 1
fi
mkdir "$system"
command -v debootstrap >/dev/null || sh scripts/install-debian-packages.sh debootstrap
debootstrap --variant=minbase --include=ca-certificates,git,make,sudo "$1" "$system"
[ -z "${PYTHON:-}" ] || scripts/copy-python.sh "$PYTHON" "$system"
git clone --quiet --no-hardlinks . "$system/srv/zkfence"

# The new system shares this machine's network, so it needs the same host names and certificate authorities.
cp /etc/hosts "$system/etc/"
[ ! -d /usr/local/share/ca-certificates ] || cp -RL /usr/local/share/ca-certificates "$system/usr/local/share/"

# The mounts, and any processes that are left, disappear with the namespaces.
# shellcheck disable=SC2016  # the inner shell expands $0
unshare --mount --pid --fork --kill-child sh -euc '
    mount --bind "$0" "$0" # file stores look up their file system, so / has to be a mount point
    mount -t proc proc "$0/proc"
    mount --rbind /dev "$0/dev"
    mount --rbind /sys "$0/sys"
    chroot "$0" sh -eu' "$system" <<'END'
update-ca-certificates
useradd --create-home newcomer
echo 'newcomer ALL=(ALL) NOPASSWD: ALL' >/etc/sudoers.d/newcomer
chown -R newcomer: /srv/zkfence
su --login newcomer --command 'cd /srv/zkfence && make demo && make test' </dev/null
END
