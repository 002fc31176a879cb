#!/usr/bin/env bash
# The only set-up command: finds or installs PostgreSQL, builds SynapseDB if need be, and runs a cluster of three nodes.
set -euo pipefail

ROOT=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
YES=''
# shellcheck source=scripts/prepare.sh
. "$ROOT/scripts/prepare.sh"

usage() {
    cat <<'TEXT'
Usage: ./start.sh [--yes] [--foreground] [options of "synapsedb up"]
       ./start.sh --docker

  --yes          install missing packages without asking
  --foreground   stay, and stop the cluster on Ctrl-C
  --docker       run the cluster in containers, with HAProxy, Prometheus and Grafana (docs/docker.md);
                 the default on a host that has Docker but no Rust
  -h, --help     this text

Options of "synapsedb up" are passed on, such as --nodes 3, --data DIR, --port-base PORT,
--split-port PORT.
Afterwards: bin/synapsedb status | psql | logs | down
TEXT
}

# Builds the release binary unless it is newer than the sources, and links it as bin/synapsedb.
build() {
    local binary
    binary=$(target_folder)/release/synapsedb
    if is_stale "$binary"; then
        prepare_build
        say "building the release binary into $(target_folder) (the first time takes minutes)"
        (cd "$ROOT" && cargo build --release --locked --package synapsedb) ||
            die 'the build failed; see the messages of cargo above'
        # Cargo leaves a binary as it is when the newer sources change nothing in it.
        touch "$binary"
    fi
    mkdir -p "$ROOT/bin"
    ln -sfn "$binary" "$ROOT/bin/synapsedb"
}

# What the containers would fail on later, and less plainly.
check_engine() {
    local version memory port
    version=$(docker version --format '{{.Server.Version}}')
    at_least "$version" 20.10 || die "Docker 20.10 or newer is needed, this is $version; nothing was started"
    memory=$(awk '/^MemTotal:/ { print int($2 / 1024) }' /proc/meminfo)
    [ "$memory" -ge 3500 ] || die "the containers need 4 GB of memory, this machine has $memory MB; nothing was started"
    # Those of containers that run already are ours.
    [ -z "$(docker ps -q --filter name=synapsedb-postgres1)" ] || return 0
    for port in 5001 5002 5432 5433 5434 8080 8084 8088 8404 9090 3000; do
        if (exec 3<>"/dev/tcp/127.0.0.1/$port") 2>/dev/null; then
            die "port $port is taken by another program (ss -ltnp sport = :$port); nothing was started.
Stop it, or change the port in docker-compose.yml. A cluster of ./start.sh is stopped by: bin/synapsedb down"
        fi
    done
}

# Starts the containers and waits until the cluster is ready.
start_containers() {
    local compose=(docker-compose) exit_code
    command -v docker >/dev/null || die 'Docker is needed for --docker: https://docs.docker.com/engine/install/'
    if docker compose version >/dev/null 2>&1; then compose=(docker compose); fi
    command -v "${compose[0]}" >/dev/null || die 'Docker Compose is needed to start the containers: apt-get install docker-compose'
    docker info >/dev/null 2>&1 || die 'could not connect to Docker; check that it is running and that this user may use it (docker info)'
    check_engine
    cd "$ROOT"
    "${compose[@]}" up -d || die 'the containers could not be started; see the messages above and docs/docker.md#troubleshooting'
    "${compose[@]}" logs -f --no-log-prefix cluster-init || true
    exit_code=$(docker wait synapsedb-init)
    [ "$exit_code" = 0 ] || exit 1
}

# A host that has built the binary before may have a local cluster, which containers must not silently replace.
has_only_docker() {
    [ ! -x "$(target_folder)/release/synapsedb" ] && command -v docker >/dev/null && ! (prepare_rust) 2>/dev/null
}

main() {
    local mode=(--detach) arguments=() docker=''
    while [ $# -gt 0 ]; do
        case $1 in
        --yes | -y) YES=yes ;;
        --docker) docker=yes ;;
        --foreground) mode=() ;;
        -h | --help)
            usage
            exit 0
            ;;
        *) arguments+=("$1") ;;
        esac
        shift
    done
    if [ -z "$docker" ] && has_only_docker; then
        say 'no suitable Rust compiler was found: using Docker'
        docker=yes
    fi
    if [ -n "$docker" ]; then
        if [ "${#arguments[@]}" -gt 0 ] || [ "${#mode[@]}" -eq 0 ]; then
            die "${arguments[0]:---foreground} does not apply to containers; nothing was started.
Edit docker-compose.yml instead, or run the cluster without Docker, which needs Rust: $RUST_HINT"
        fi
        start_containers
        return
    fi
    # Rust is the one thing that is not installed for you: said before anything is changed.
    ! is_stale "$(target_folder)/release/synapsedb" || prepare_rust
    # shellcheck disable=SC2119
    prepare_postgres
    build
    cd "$ROOT"
    exec bin/synapsedb up "${mode[@]}" "${arguments[@]}"
}

main "$@"
