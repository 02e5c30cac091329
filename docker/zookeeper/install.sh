#!/bin/sh
# Installs the server in /opt/zookeeper while the image is built. The Dockerfile explains the variables.
set -eu

install_packages() {
    apt-get update
    DEBIAN_FRONTEND=noninteractive apt-get install --yes --no-install-recommends "$@"
    rm -rf /var/lib/apt/lists/*
}

cd "$(dirname "$0")"
mkdir -p /opt/zookeeper/lib
case $SERVER in
    apache)
        install_packages ca-certificates wget
        file=apache-zookeeper-$VERSION-bin.tar.gz
        wget --no-verbose "$ARCHIVE/zookeeper-$VERSION/$file" "$ARCHIVE/zookeeper-$VERSION/$file.sha512"
        sha512sum --check "$file.sha512"
        tar --extract --file "$file" --directory /opt/zookeeper --strip-components 1 --no-same-owner
        ;;
    jars)
        install --mode 644 ./*.jar /opt/zookeeper/lib
        ;;
    debian)
        install_packages libzookeeper-java
        ln -s /usr/share/java/zookeeper.jar /usr/share/java/slf4j-simple.jar /opt/zookeeper/lib
        ;;
    *)
        echo "SERVER must be apache, jars or debian, not $SERVER" >&2
        exit 1
        ;;
esac
