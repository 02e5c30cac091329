#!/bin/sh
# Builds the images and prints their IDs. Works without a registry, and containers need no package index; if they
# can reach both, `docker compose up` builds the images automatically.
#
#     build.sh [zookeeper] [zookeeper-3.8] [redis] [postgres] [worker] [prometheus]
#
# By default, builds the playground's images. The worker's packages come from .venv, which `make setup` creates.
# ZooKeeper's jars come from Debian unstable instead of Apache's archive, so this script needs a Debian host.
set -eu

docker version >/dev/null # fail early if no engine is running
export DOCKER_BUILDKIT=0 # BuildKit resolves base images in a registry and would miss locally built ones
cd "$(dirname "$0")/.."
mkdir -p build

# lock NAME: serialize concurrent builds of NAME. Releases the previously held lock.
lock() {
    if command -v flock >/dev/null; then
        exec 9>"build/$1.lock"
        flock 9
    fi
}

# build IMAGE CONTEXT OPTIONS...
build() {
    image=$1 context=$2
    shift 2
    echo "building zkfence/$image" >&2
    docker build --quiet --tag "zkfence/$image" "$@" "$context"
}

# Without a registry, a copy of .venv's interpreter stands in for the official image.
make_python_image() {
    base=python:$(cat .python-version)-slim-$suite
    if ! docker image inspect "$base" >/dev/null 2>&1 && ! docker pull --quiet "$base" >&2 2>/dev/null; then
        rm -rf build/python-image
        scripts/copy-python.sh .venv/bin/python build/python-image/root
        printf 'FROM debian:%s-slim\nCOPY root /\n' "$suite" >build/python-image/Dockerfile
        docker build --quiet --tag "$base" build/python-image >&2
        rm -rf build/python-image
    fi
}

make_zookeeper_context() {
    rm -rf build/zookeeper-image
    cp -Rp docker/zookeeper build/zookeeper-image
    mkdir build/zookeeper-image/jars
    variables=$(scripts/current-servers.sh zookeeper)
    eval "$variables"
    echo "$ZKFENCE_ZOOKEEPER_CLASSPATH" | tr : '\n' | while read -r jar; do
        cp "$jar" build/zookeeper-image/jars
    done
}

[ $# -gt 0 ] || set -- zookeeper redis postgres worker prometheus
for wanted; do
    suite=trixie
    [ "$wanted" != zookeeper-3.8 ] || suite=bookworm
    lock "$suite"
    docker/base/make.sh "$suite" >&2
    lock "$wanted"
    case $wanted in
        zookeeper)
            make_zookeeper_context
            build zookeeper build/zookeeper-image --build-arg SERVER=jars
            ;;
        zookeeper-3.8) build zookeeper:3.8 docker/zookeeper --build-arg SUITE=bookworm --build-arg SERVER=debian ;;
        worker)
            rm -rf build/wheels
            .venv/bin/python -m pip --disable-pip-version-check download --quiet --no-index --find-links .venv/wheelhouse \
                --no-build-isolation --dest build/wheels '.[redis,postgres,metrics]' hatchling hatch-fancy-pypi-readme >&2
            make_python_image
            build worker . --file docker/worker/Dockerfile \
                --build-arg PIP_NO_INDEX=1 --build-arg PIP_FIND_LINKS=/tmp/clone/build/wheels
            ;;
        prometheus) build prometheus . --file docker/prometheus/Dockerfile ;;
        *) build "$wanted" "docker/$wanted" ;;
    esac
done
