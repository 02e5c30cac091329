#!/bin/sh
# Installs the servers for `make test-current` in a separate directory, and prints the variables that select them:
#
#     eval "$(scripts/current-servers.sh)"
#
# With the argument `ceph`, it does that for `make test-ceph` instead. With `zookeeper`, it does that only for ZooKeeper.
# System packages are not changed, and root is not needed. A second run needs no network.
set -eu

# tests/current checks that these versions are the ones under test, and that docs/operations/deploy.md lists them.
redis=8.8.0
valkey=9.1.0
postgres=18.6
mysql=9.6.0
minio=2025.01.20.14.49.07
zookeeper=3.9.6 # a minimum, because Debian unstable keeps only its latest version
zookeeper_suite=sid
jackson_suite=trixie # the admin server needs Jackson, and sid's is compiled for a newer Java than Debian 12 has

# Install outside the checkout: PostgreSQL and MySQL run as a non-root user, who may have no access to root's home.
servers=${ZKFENCE_CURRENT_SERVERS:-/var/tmp/zkfence-servers-$(id -u)}
keyring=/usr/share/keyrings/debian-archive-keyring.gpg

info() {
    printf 'set-up: %s\n' "$*" >&2
}

die() {
    info "$*"
    exit 1
}

# require PROGRAM ADVICE
require() {
    command -v "$1" >/dev/null || die "the test servers need $1, which is not on the PATH. $2"
}

# install NAME COMMAND...: run COMMAND to populate $target, unless an earlier run already completed it.
install() {
    target=$servers/$1
    [ ! -e "$target/installed" ] || return 0
    info "installing $target"
    shift
    for _ in 1 2 3; do # retry transient download failures
        rm -rf "$target"
        if ("$@") >"$servers/log" 2>&1 </dev/null; then
            : >"$target/installed"
            return
        fi
    done
    tail -n 20 "$servers/log" >&2
    die "this step failed; the full output is in $servers/log"
}

# Each server gets a separate environment, because Valkey also installs a program named redis-server.
from_conda_forge() {
    require micromamba 'Install it as described in the Mamba documentation, then run this command again'
    micromamba create --quiet --yes --prefix "$target" --override-channels --channel conda-forge "$@"
}

# prepare_apt SUITE...: change to a directory in which `apt-get -c apt.conf` sees these suites and no installed package.
# apt uses the system's mirror and settings, and verifies the signatures, but keeps its state in $target.
prepare_apt() {
    require apt-get 'Some of them come from Debian, so run this on Debian 12 or later'
    # shellcheck disable=SC2016  # apt expands this
    mirror=$(apt-get indextargets --no-release-info --format '$(RELEASE) $(REPO_URI)' |
        awk '$1 ~ /^(bookworm|trixie|forky|sid|stable|testing|unstable)$/ { print $2; exit }')
    [ -n "$mirror" ] || die "apt's sources have no Debian mirror; run this on Debian 12 or later"
    mkdir -p "$target/apt/lists/partial" && cd "$target/apt" || return
    for suite; do
        echo "deb [signed-by=$keyring] $mirror $suite main"
    done >sources.list
    cat >apt.conf <<END
Dir::Etc::SourceList "$PWD/sources.list";
Dir::Etc::SourceParts "-";
Dir::State::Lists "$PWD/lists";
Dir::State::status "/dev/null";
Dir::Cache "$PWD";
Acquire::Languages "none";
#clear APT::Update;
END
    apt-get -c apt.conf update --error-on=any
}

# unpack PACKAGE...: download the packages and extract them in $target, without running their scripts.
unpack() {
    apt-get -c apt.conf download "$@" || return
    for package in *.deb; do
        dpkg-deb --extract "$package" "$target" || return
    done
    rm -rf "$target/apt"
}

# Unpacks ZooKeeper's jars and those it depends on, including Jetty for its admin server.
zookeeper_from_debian() {
    prepare_apt $zookeeper_suite $jackson_suite || return
    packages=$(apt-get -c apt.conf satisfy --simulate --no-install-recommends "libzookeeper-java (>= $zookeeper)" |
        awk '$1 == "Inst" && $2 ~ /^lib.*-java$/ { print $2 }' | sed "s,^libjackson2-.*,&/$jackson_suite,")
    [ -n "$packages" ] || die "Debian $zookeeper_suite has no installable ZooKeeper $zookeeper or later"
    # shellcheck disable=SC2086  # word splitting is intended
    unpack $packages
}

# ceph_from_debian SUITE: unpack a root directory for chroot, because Ceph needs the C library and Python of its suite.
ceph_from_debian() {
    prepare_apt "$1" || return
    packages=$(apt-get -c apt.conf install --simulate --no-install-recommends base-files coreutils dash \
        ceph-mon ceph-osd radosgw | awk '$1 == "Inst" { print $2 }')
    [ -n "$packages" ] || die "Debian $1 has no installable Ceph"
    # shellcheck disable=SC2086  # word splitting is intended
    unpack $packages && mkdir "$target/cluster" && echo 'hosts: files' >"$target/etc/nsswitch.conf"
}

umask 022
mkdir -p "$servers"
[ -O "$servers" ] && [ ! -L "$servers" ] || die "$servers is not your directory; set ZKFENCE_CURRENT_SERVERS to another one"
if command -v flock >/dev/null; then # several checkouts may share the directory
    exec 9>"$servers/lock"
    flock 9
fi

if [ "${1:-}" = ceph ]; then
    install ceph-18 ceph_from_debian trixie
    install ceph-20 ceph_from_debian forky
    echo "export ZKFENCE_CEPH_18='$servers/ceph-18' ZKFENCE_CEPH_20='$servers/ceph-20'"
    exit
fi

install "zookeeper-$zookeeper-$zookeeper_suite" zookeeper_from_debian

# Put zookeeper.jar last, because its manifest refers to system jars that may belong to another ZooKeeper version.
jars=$servers/zookeeper-$zookeeper-$zookeeper_suite/usr/share/java
classpath=
for name in zookeeper-jute slf4j-api slf4j-simple commons-cli commons-io metrics-core snappy-java servlet-api \
    jackson-annotations jackson-core jackson-databind jetty9-http jetty9-io jetty9-security jetty9-server jetty9-servlet \
    jetty9-util netty-buffer netty-codec netty-common netty-handler netty-resolver netty-transport \
    netty-transport-native-epoll netty-transport-native-unix-common zookeeper; do
    classpath=${classpath:+$classpath:}$jars/$name.jar
done
if [ "${1:-}" = zookeeper ]; then
    echo "export ZKFENCE_ZOOKEEPER_CLASSPATH='$classpath'"
    exit
fi

install "redis-$redis" from_conda_forge "redis-server==$redis"
install "valkey-$valkey" from_conda_forge "valkey-server==$valkey"
install "postgres-$postgres" from_conda_forge "postgresql==$postgres"
install "mysql-$mysql-with-clients" from_conda_forge "mysql-server==$mysql" "mysql-client==$mysql"
install "minio-$minio" from_conda_forge "minio-server==$minio"
cat <<END
export ZKFENCE_REDIS_SERVER='$servers/redis-$redis/bin/redis-server'
export ZKFENCE_VALKEY_SERVER='$servers/valkey-$valkey/bin/valkey-server'
export ZKFENCE_POSTGRES_BIN='$servers/postgres-$postgres/bin'
export ZKFENCE_MARIADB_BIN='$servers/mysql-$mysql-with-clients/bin/mysqld'
export ZKFENCE_MINIO='$servers/minio-$minio/bin/minio'
export ZKFENCE_ZOOKEEPER_CLASSPATH='$classpath'
END
