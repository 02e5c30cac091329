#!/bin/sh
# Installs Debian packages, as root: install-debian-packages.sh NAME...
#
# Only the servers' binaries are needed, because the tests and the demo start private servers on free ports. By default,
# the packages would create a database and start services on the well-known ports, now and at each boot. This script
# prevents that with a temporary policy-rc.d and a createcluster setting, and then disables the services.
# To use them later: `systemctl enable --now redis-server`, `pg_createcluster VERSION main`.
set -eu
export DEBIAN_FRONTEND=noninteractive

# PACKAGE=SERVICE pairs.
services='redis-server=redis-server postgresql=postgresql pgbouncer=pgbouncer etcd-server=etcd mariadb-server=mariadb'
services="$services prometheus=prometheus nginx=nginx krb5-kdc=krb5-kdc krb5-admin-server=krb5-admin-server"
root=${ZKFENCE_TEST_ROOT:-} # path prefix, used by the tests
policy=$root/usr/sbin/policy-rc.d
no_database=$root/etc/postgresql-common/createcluster.d/zkfence.conf
note='# zkfence: while packages are installed; delete this file if it was left behind'

wanted() {
    case " $* " in *" ${service%=*} "*) return 0 ;; esac
    return 1
}

trap 'clean_up' EXIT
trap 'exit 129' HUP
trap 'exit 130' INT
trap 'exit 143' TERM
clean_up() {
    for file in "$policy" "$no_database"; do
        if grep -qxF "$note" "$file" 2>/dev/null; then
            rm -f "$file"
        fi
    done
}

# Keep an existing policy. Container images ship one that prevents all services from starting.
if [ ! -e "$policy" ] || grep -qxF "$note" "$policy"; then
    # shellcheck disable=SC2016  # the policy script expands "$*" to the service and the action
    printf '#!/bin/sh\n%s\ncase "$*" in *redis-server*|*postgresql*|*pgbouncer*|*etcd*|*mariadb*|*prometheus*|*nginx*|*krb5*) exit 101 ;; esac\n' "$note" >"$policy"
    chmod 755 "$policy"
fi
mkdir -p "$(dirname "$no_database")"
printf '%s\ncreate_main_cluster = false\n' "$note" >"$no_database"

# One broken third-party source fails the whole update, so try the installation regardless.
apt-get update || echo 'apt-get update failed: going on with the lists that are there' >&2
# Wait for the dpkg lock, which unattended-upgrades often holds after boot.
apt-get -o DPkg::Lock::Timeout=300 install --yes --no-install-recommends "$@"

disable() {
    if command -v systemctl >/dev/null; then
        systemctl disable "$1"
    elif command -v deb-systemd-helper >/dev/null; then # an image that may have systemd installed later
        # deb-systemd-helper is meant for maintainer scripts and runs only if this variable is set.
        DPKG_MAINTSCRIPT_PACKAGE=$1 deb-systemd-helper disable "$1.service" >/dev/null && update-rc.d "$1" disable
    fi
}
for service in $services; do
    if wanted "$@" && ! disable "${service#*=}"; then
        echo "${service#*=} is installed, but could not be disabled: it will start with the machine" >&2
    fi
done
