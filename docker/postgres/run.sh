#!/bin/sh
# No password is set, so restrict network access to the container.
set -eu

if [ ! -e /data/cluster/PG_VERSION ]; then
    rm -rf /data/cluster /data/new # remove leftovers of an interrupted initialization
    initdb --pgdata=/data/new --encoding=UTF8 --locale=C.UTF-8 --auth=trust
    echo 'host all all all trust' >>/data/new/pg_hba.conf
    mv /data/new /data/cluster
fi
exec postgres -D /data/cluster -c listen_addresses='*' -c unix_socket_directories=/tmp
