#!/bin/sh
# Runs one monitor, one OSD and one gateway inside LocalCeph's chroot. The first run creates the cluster.
#
#     ceph.sh GATEWAY_PORT MONITOR_PORT ACCESS_KEY SECRET_KEY
set -eu

cd / # Debian's Ceph 18 loads its plugins from a relative path
export CEPH_CONF=/cluster/ceph.conf
monitor="[v2:127.0.0.1:$2]"

if [ -e $CEPH_CONF ]; then
    ceph-mon -d -i a --public-addr "127.0.0.1:$2" &
    ceph-osd -d -i 0 &
else
    radosgw --version >/cluster/version
    cluster_id=$(cat /proc/sys/kernel/random/uuid)
    osd_id=$(cat /proc/sys/kernel/random/uuid)
    cat >$CEPH_CONF <<END
[global]
fsid = $cluster_id
mon_host = $monitor
public_addr = 127.0.0.1
cluster_addr = 127.0.0.1
ms_bind_msgr1 = false
auth_cluster_required = none
auth_service_required = none
auth_client_required = none
ms_mon_client_mode = crc
run_dir = /cluster
log_to_file = false
mon_cluster_log_to_file = false
mon_data = /cluster/mon
mon_data_avail_crit = 1
osd_data = /cluster/osd
osd_objectstore = bluestore
bluestore_block_size = 8G
osd_memory_target = 1G
# The default scheduler first benchmarks the disk.
osd_op_queue = wpq
osd_crush_chooseleaf_type = 0
osd_pool_default_size = 1
osd_pool_default_pg_num = 4
osd_pool_default_pg_autoscale_mode = off
rgw_data = /cluster
rgw_frontends = beast endpoint=127.0.0.1:$1
rgw_thread_pool_size = 32
rgw_dns_name = localhost
END
    mkdir /cluster/mon /cluster/osd
    monmaptool --create --addv a "$monitor" --fsid "$cluster_id" /cluster/monmap
    ceph-mon --mkfs -i a --monmap /cluster/monmap
    ceph-mon -d -i a --public-addr "127.0.0.1:$2" &
    ceph osd new "$osd_id"
    ceph-osd -i 0 --mkfs --osd-uuid "$osd_id"
    ceph-osd -d -i 0 &
    radosgw-admin user create --uid=test --display-name=test --access-key="$3" --secret="$4"
fi
exec radosgw -d
