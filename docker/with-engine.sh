#!/bin/sh
# Runs a command with a Docker engine available. If none is running, installs what is missing and starts one for the
# duration of the command, which requires root. If that fails, prints a warning and runs the command anyway.
#
#     docker/with-engine.sh make test-all
set -eu

info() {
    echo "with-engine.sh: $*" >&2
}

engine_running() {
    docker version >/dev/null 2>&1
}

have() {
    command -v "$1" >/dev/null
}

# require PROGRAM PACKAGE
require() {
    ! have "$1" || return 0
    info "installing $2"
    sh "$(dirname "$0")/../scripts/install-debian-packages.sh" "$2" >>"$log" 2>&1
}

start_engine() {
    if [ "$(id -u)" != 0 ]; then
        info 'no Docker engine is running, and only root can start one'
        return 1
    fi
    require dockerd docker.io || return
    require docker docker-cli || return # a separate package in Debian 13
    require debootstrap debootstrap || return
    require iptables iptables || return
    if ! pidof dockerd >/dev/null; then # the installation may have started the service
        # Remove stale pid files of a killed engine. They block startup if the pids have been reused.
        rm -f /var/run/docker.pid /var/run/docker/containerd/containerd.pid
        dockerd >>"$log" 2>&1 &
        engine=$!
    fi
    for _ in $(seq 60); do
        engine_running && return
        [ -z "$engine" ] || kill -0 "$engine" 2>/dev/null || return
        sleep 1
    done
    return 1
}

stop_engine() {
    [ -z "$engine" ] || { kill "$engine" && wait "$engine"; } 2>/dev/null || true
}

log=$(dirname "$0")/../build/docker.log
mkdir -p "$(dirname "$log")"
engine=
trap stop_engine EXIT
trap 'exit 130' INT
trap 'exit 143' TERM
if ! engine_running; then
    : >"$log"
    start_engine || {
        tail -n 5 "$log" >&2
        info "NO DOCKER ENGINE, so the container tests will be skipped. See $log"
    }
fi
"$@"
