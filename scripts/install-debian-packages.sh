#!/bin/sh
# Installs Debian packages, as root: install-debian-packages.sh NAME...
#
# The packages of servers are wanted for their programs alone: the tests and the demo start servers of their own on free
# ports. Their packages would start services on the well-known ports, now and at each boot, and make a
# database. So the start is forbidden by a policy (policy-rc.d, Debian's means for that) while apt runs, and the database
# by a setting of Debian's; the services are disabled afterwards. They stay usable:
# `systemctl enable --now redis-server`, `pg_createcluster VERSION main`.
set -eu
export DEBIAN_FRONTEND=noninteractive

# Each service, behind the package that it comes with.
services='redis-server=redis-server postgresql=postgresql pgbouncer=pgbouncer etcd-server=etcd mariadb-server=mariadb'
root=${ZKFENCE_TEST_ROOT:-} # tests have files of their own here
policy=$root/usr/sbin/policy-rc.d
no_database=$root/etc/postgresql-common/createcluster.d/zkfence.conf
note='# zkfence: while packages are installed; delete this file if it was left behind'

wanted() {
    case " $* " in *" ${service%=*} "*) return 0 ;; esac
    return 1
}

trap 'clear_away' EXIT
trap 'exit 129' HUP
trap 'exit 130' INT
trap 'exit 143' TERM
clear_away() {
    for file in "$policy" "$no_database"; do
        if grep -qxF "$note" "$file" 2>/dev/null; then
            rm -f "$file"
        fi
    done
}

# A policy that the machine already has (container images forbid every start) is left alone.
if [ ! -e "$policy" ] || grep -qxF "$note" "$policy"; then
    # shellcheck disable=SC2016  # "$*" is for the policy: the service and the action
    printf '#!/bin/sh\n%s\ncase "$*" in *redis-server*|*postgresql*|*pgbouncer*|*etcd*|*mariadb*) exit 101 ;; esac\n' "$note" >"$policy"
    chmod 755 "$policy"
fi
mkdir -p "$(dirname "$no_database")"
printf '%s\ncreate_main_cluster = false\n' "$note" >"$no_database"

# One broken third-party source fails the whole update; whether the lists will do, the installation decides.
apt-get update || echo 'apt-get update failed: going on with the lists that are there' >&2
# A machine's first minutes often belong to unattended-upgrades: wait for its lock.
apt-get -o DPkg::Lock::Timeout=300 install --yes --no-install-recommends "$@"

disable() {
    if command -v systemctl >/dev/null; then
        systemctl disable "$1"
    elif command -v deb-systemd-helper >/dev/null; then # an image that may get a systemd later
        # The helper is made for packages' own scripts, and refuses to work for anybody else.
        DPKG_MAINTSCRIPT_PACKAGE=$1 deb-systemd-helper disable "$1.service" >/dev/null && update-rc.d "$1" disable
    fi
}
for service in $services; do
    if wanted "$@" && ! disable "${service#*=}"; then
        echo "${service#*=} is installed, but could not be disabled: it will start with the machine" >&2
    fi
done
