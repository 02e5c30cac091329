#!/bin/sh
# Starts a ZooKeeper server, configured by environment variables:
#   ZOO_MY_ID     this server's ID in the ensemble
#   ZOO_SERVERS   all servers, separated by spaces: server.1=zk1:2888:3888;2181 server.2=…
#   ZOO_TICK      tickTime in milliseconds; the minimum session timeout is two ticks
set -eu

echo "${ZOO_MY_ID:-1}" >/data/myid
{
    cat <<END
dataDir=/data
tickTime=${ZOO_TICK:-500}
initLimit=10
syncLimit=10
maxSessionTimeout=60000
autopurge.purgeInterval=1
admin.enableServer=false
4lw.commands.whitelist=srvr,mntr,ruok
END
    for server in ${ZOO_SERVERS:-}; do
        echo "$server"
    done
    [ -n "${ZOO_SERVERS:-}" ] || echo clientPort=2181
} >/data/zoo.cfg
exec java -Xmx128m -XX:+UseSerialGC -cp '/opt/zookeeper/conf:/opt/zookeeper/lib/*' \
    org.apache.zookeeper.server.quorum.QuorumPeerMain /data/zoo.cfg
