#!/usr/bin/env bash
# Rolling update of the Compose cluster. Run it on the host: it builds the images, and recreates each node's containers
# while the update job keeps that node drained. Run it again after an interruption.
set -euo pipefail

cd "$(dirname "${BASH_SOURCE[0]}")/.."
say() { printf '==> %s\n' "$*" >&2; }
die() {
    printf 'error: %s\n' "$*" >&2
    exit 1
}

case ${1:-} in
'' | --no-build) ;;
*)
    echo 'Usage: docker/update.sh [--no-build]' >&2
    exit 2
    ;;
esac
if command -v docker-compose >/dev/null; then compose=(docker-compose); else compose=(docker compose); fi
nodes=(1 2 3)
if docker container inspect synapsedb-node4 >/dev/null 2>&1; then
    export COMPOSE_FILE=${COMPOSE_FILE:-docker-compose.yml:docker-compose.node4.yml}
    nodes+=(4)
fi

# The recreated containers must not fall back to the development defaults.
environment=$(docker exec synapsedb-manager1 env) || die 'the cluster is not running; nothing was changed'
for name in SYNAPSEDB_MODE SYNAPSEDB_TLS; do
    export "$name=${!name-$(sed -n "s/^$name=//p" <<<"$environment")}"
done

synapsedb() { docker exec synapsedb-manager1 synapsedb "$@"; }

recreate() {
    local services=("postgres$1" "cluster-manager$1")
    [ "$1" -le 3 ] || services=("node$1")
    say "recreating node $1"
    "${compose[@]}" up -d --no-deps --force-recreate "${services[@]}"
}

await() {
    local deadline=$((SECONDS + 300))
    until "$@" >/dev/null 2>&1; do
        [ "$SECONDS" -lt "$deadline" ] || die "timed out waiting for: $*. The update has stopped"
        sleep 1
    done
}

# Releases before 0.3.0 have no update job.
update_without_job() {
    local node container
    for node in "${nodes[@]}"; do
        container=synapsedb-manager$node
        [ "$node" -le 3 ] || container=synapsedb-node$node
        await synapsedb status
        synapsedb node drain "$node"
        recreate "$node"
        await docker exec "$container" ready.sh
        await synapsedb node resume "$node"
    done
}

follow_job() {
    local job=$1 recreated='' report node
    while sleep 1; do
        await synapsedb job show "$job"
        report=$(synapsedb job show "$job") || continue
        if grep -qE '^Job .*: (succeeded|failed|cancelled)$' <<<"$report"; then break; fi
        node=$(sed -n 's/^Waiting for the replacement of node \([0-9]*\).*/\1/p' <<<"$report")
        if [ -n "$node" ] && [ "$node" != "$recreated" ]; then
            recreate "$node"
            recreated=$node
        fi
    done
    synapsedb job wait "$job"
}

[ "${1:-}" = --no-build ] || "${compose[@]}" build
if ! synapsedb job --help >/dev/null 2>&1; then
    update_without_job
elif output=$(synapsedb update run --external --detach --timeout 900 2>&1); then
    follow_job "$(grep -v ' ' <<<"$output")"
elif [[ $output == *'cannot run jobs'* ]]; then
    # An update from an earlier release was interrupted.
    update_without_job
else
    die "$output"
fi
say 'all nodes run the new images'
