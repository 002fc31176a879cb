#!/bin/bash
# The entry point of a pod of the Helm chart: prepares the volume, runs the node, and drains it before the pod stops.
set -euo pipefail

scripts=$(dirname "${BASH_SOURCE[0]}")
# shellcheck source=docker/kubernetes/objects.sh
. "$scripts/objects.sh"

# How long the Services may take to stop sending new clients to a terminating pod.
readonly ENDPOINT_REMOVAL_SECONDS=3

# A volume driver that applies fsGroup at every mount adds group permissions, which PostgreSQL and the agent reject.
remove_group_access() {
    if [ -n "$(find "$SYNAPSEDB_DATA/cluster.json" -perm /g+w)" ]; then
        find "$SYNAPSEDB_DATA" -depth ! -type l ! -path "$SYNAPSEDB_DATA/cluster.json" -exec chmod g-rwx {} +
        chmod g-rwx "$SYNAPSEDB_DATA/cluster.json"
    fi
}

# Prints the node's status in `node ls`, such as "active, drained". Fails unless the node is ready.
node_status() {
    ready.sh 2>/dev/null && synapsedb node ls | awk -F '  +' -v node="$(identity node)" '$1 + 0 == node { print $2 }'
}

# Returns the node to service if drain_node has drained it, unless an operator has fenced it since.
resume_node() {
    local status
    [ -e "$drained_marker" ] && status=$(node_status) || return 0
    [[ $status == *fenced ]] || synapsedb node resume "$(identity node)" || return 0
    rm "$drained_marker"
}

# The agent of a removed node exits. After a restart of the container, volume.sh joins again if the pod is still needed.
restart_if_removed() {
    local cluster
    if ! ready.sh 2>/dev/null && cluster=$(get_object "$cluster_object") && is_removed "$cluster"; then
        rm -f "$pod_state/prepared"
        kill -TERM $$
    fi
}

maintain() {
    while sleep "$POLL_SECONDS"; do
        [ -e "$pod_state/stopping" ] || resume_node
        restart_if_removed
        "$scripts/members.sh" || true
    done
}

# After a scale-down, the cluster needs this node's agent until the primary has removed the node.
await_removal() {
    local cluster
    cluster=$(get_object "$cluster_object") || return 0
    while is_surplus "$cluster" && ! is_removed "$cluster"; do
        report 'waiting for the primary to remove this node from the cluster'
        sleep 1
        cluster=$(get_object "$cluster_object" || printf '%s' "$cluster")
    done
}

# An operator's drain or fence must outlast the restart, so only a node in service is drained and later resumed.
drain_node() {
    [[ $(node_status) =~ ^active(, primary)?$ ]] || return 0
    if ! { touch "$drained_marker" && sync "$volume" && timeout 30 synapsedb node drain "$(identity node)"; }; then
        say 'could not drain the node; stopping it regardless'
    fi
}

stop_node() {
    trap '' TERM INT
    touch "$pod_state/stopping"
    sleep "$ENDPOINT_REMOVAL_SECONDS"
    await_removal
    drain_node
    kill -TERM "$supervisor"
    wait "$supervisor"
    exit
}

mkdir -p "$pod_state"
rm -f "$pod_state/stopping"
# The volume cannot change during the life of a pod, so a restarted container does not depend on the Kubernetes API.
if [ ! -e "$pod_state/prepared" ]; then
    trap 'withdraw_request; exit' TERM INT
    [ ! -e "$SYNAPSEDB_DATA/cluster.json" ] || remove_group_access
    "$scripts/volume.sh" &
    wait $!
    touch "$pod_state/prepared"
fi
if [ -n "${ZONE_LABEL:-}" ]; then
    SYNAPSEDB_NODE__ZONE=$(<"$pod_state/zone")
    export SYNAPSEDB_NODE__ZONE
fi

tail --quiet --lines 0 --follow=name --retry "$SYNAPSEDB_DATA/node-$(identity node)/"{agent,postgres}.log 2>/dev/null &
synapsedb supervise &
supervisor=$!
trap stop_node TERM INT
maintain &
wait "$supervisor"
