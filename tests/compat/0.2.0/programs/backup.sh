# Usage: backup.sh REDIS-URL, with ZKFENCE_ZK set, in a directory without "store".
set -eu

mkdir store
zkfence run backup --timeout 1m --store store --resource 'db/shop 100%' -- zkfence put -- seq 3
zkfence get 'db/shop 100%' --store store

zkfence run workers --permits 2 --store store --resource 'shard-{slot}' -- sh -euc '
    test "$ZKFENCE_RESOURCE" = "shard-$ZKFENCE_SLOT"
    test "${ZKFENCE_RUN_STORE#file://}" -ef store
    test "${ZKFENCE_LOCK#*/}" = "workers#$ZKFENCE_SLOT"
    grep -qix "Fencing-Token: $ZKFENCE_TOKEN" "$ZKFENCE_HEADERS"
    grep -q "$ZKFENCE_HOLDER" "$ZKFENCE_HEADERS"
    echo "a shard" > shard
    zkfence put < shard
    cat "$(zkfence get --path)"
'

zkfence run counter --store "$1" -- sh -euc '
    redis-cli -u "$0" FCALL zkfence_1_write 2 "zkfence:{counter}:mark" "zkfence:{counter}:data" \
        write+ "$ZKFENCE_SENDER" "" "7" | grep -x admitted
' "$1"
