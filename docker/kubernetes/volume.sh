#!/bin/bash
# Returns when the pod's volume holds a member of the cluster. An empty volume joins the cluster, or creates it if this
# is the first installation. Data is never deleted.
set -euo pipefail
shopt -s inherit_errexit

# shellcheck source=docker/kubernetes/objects.sh
. "$(dirname "${BASH_SOURCE[0]}")/objects.sh"

# These files exist while the data directory is incomplete.
readonly creating_marker=$volume/creating token_file=$volume/join.token

read_zone() {
    api "nodes/$KUBERNETES_NODE" | jq -er --arg key "$ZONE_LABEL" '.metadata.labels[$key]' >"$pod_state/zone" ||
        die "could not read label $ZONE_LABEL of Kubernetes node $KUBERNETES_NODE; nothing was started. Add the label, \
or set zones.enabled=false"
}

recorded_id() { jq -r '.data["cluster-id"] // ""' <<<"$1"; }

# Succeeds only if the volume is readable, and has nothing that could be a node.
is_empty() {
    local entries
    entries=$(find "$volume" -mindepth 1 -maxdepth 1 -regextype posix-extended ! \( -path "$SYNAPSEDB_DATA" -empty \) \
        ! -regex "$volume/(\..*|lost\+found|drained|join.token.partial|.*-[0-9]{8}T[0-9]{6}Z)") && [ -z "$entries" ]
}

set_aside() {
    local target
    target=$volume/$1-$(date --utc +%Y%m%dT%H%M%SZ)
    [ -e "$SYNAPSEDB_DATA" ] || return 0
    mv --no-target-directory "$SYNAPSEDB_DATA" "$target"
    rm -f "$drained_marker"
    sync "$volume"
    say "moved the previous data directory to $target; delete it when you no longer need it"
}

# Creation needs proof that no cluster exists: none is recorded, and every pod has reported an empty volume.
may_create() {
    [ "$ordinal" = 0 ] && [ -z "$(recorded_id "$1")" ] &&
        jq -e --argjson replicas "$(jq '.data.replicas | tonumber' <<<"$1")" \
            '. as $join | all(range($replicas); $join.data[tostring] // "" | @base64d | startswith("request:"))' \
            <<<"$2" >/dev/null
}

create_cluster() {
    local options=(--host "$(host_of 0)")
    # `init` would accept the files of an unfinished restore as the cluster.
    set_aside interrupted-creation
    if [ -z "${RESTORE_FROM:-}" ]; then
        say 'creating the cluster'
        synapsedb init "${options[@]}"
    else
        say "creating the cluster from the backups in $RESTORE_FROM"
        options+=(--from "$RESTORE_FROM" --region "$SYNAPSEDB_BACKUP__S3_REGION")
        [ -z "$SYNAPSEDB_BACKUP__S3_ENDPOINT" ] || options+=(--endpoint "$SYNAPSEDB_BACKUP__S3_ENDPOINT")
        [ -z "${SYNAPSEDB_BACKUP__KEY_FILE:-}" ] || options+=(--key-file "$SYNAPSEDB_BACKUP__KEY_FILE")
        synapsedb restore "$RESTORE_TARGET" "${options[@]}"
        synapsedb down
    fi
    rm "$creating_marker"
    sync "$volume"
}

# Reports that the volume is empty, and waits for a join token or for the permission to create the cluster.
request_membership() {
    local request cluster join entry
    request=request:$(</proc/sys/kernel/random/uuid)
    printf '{"stringData": {"%s": "%s"}}' "$ordinal" "$request" | patch_object "$join_object" merge
    while sleep 1; do
        cluster=$(get_object "$cluster_object")
        join=$(get_object "$join_object")
        entry=$(jq -r --arg key "$ordinal" '.data[$key] // "" | @base64d' <<<"$join")
        if [ -z "$entry" ]; then
            return
        elif [ "$entry" != "$request" ]; then
            (umask 0077 && printf '%s\n' "$entry" >"$token_file.partial")
            sync "$token_file.partial"
            mv "$token_file.partial" "$token_file"
            break
        elif may_create "$cluster" "$join"; then
            touch "$creating_marker"
            break
        elif [ -z "$(recorded_id "$cluster")" ]; then
            report 'the volume is empty: waiting until all pods have started'
        else
            report "the volume is empty, and cluster $(recorded_id "$cluster") exists: waiting for a join token from its \
primary. If the cluster has lost its majority or all volumes, see docs/kubernetes.md#lost-volumes"
        fi
        sleep "$POLL_SECONDS"
    done
    sync "$volume"
    withdraw_request
}

# A failed join is repeated with the same token, because each new token uses up a node ID.
join_cluster() {
    say 'joining the cluster'
    if synapsedb node join --no-start --token "$token_file" 2>&1 | tee "$pod_state/join.log"; then
        rm "$token_file"
    elif grep -q 'join with a new token' "$pod_state/join.log"; then
        set_aside unfinished-join
        rm "$token_file"
    else
        sleep 10
    fi
}

# Records the cluster of this volume in the ConfigMap $1, or fails if another cluster is recorded.
claim_release() {
    local own recorded
    own=$(identity cluster_id)
    recorded=$(recorded_id "$1")
    if [ -z "$recorded" ]; then
        jq --arg id "$own" '{metadata: {resourceVersion: .metadata.resourceVersion}, data: {"cluster-id": $id}}' <<<"$1" |
            patch_object "$cluster_object" merge
    elif [ "$recorded" != "$own" ]; then
        die "the volume holds a node of cluster $own, but this release runs cluster $recorded; nothing was changed. \
Attach the correct volume, or delete this pod's PersistentVolumeClaim if its data is obsolete"
    fi
}

[ -z "${ZONE_LABEL:-}" ] || read_zone
# The request of an earlier pod would make the primary replace the node on this volume.
withdraw_request
while true; do
    cluster=$(get_object "$cluster_object")
    if [ -e "$token_file" ] && ! is_surplus "$cluster"; then
        join_cluster
    elif [ -e "$creating_marker" ] && [ -z "$(recorded_id "$cluster")" ]; then
        create_cluster
    elif [ -e "$SYNAPSEDB_DATA/cluster.json" ] && [ ! -e "$token_file" ] && [ ! -e "$creating_marker" ]; then
        claim_release "$cluster"
        is_removed "$cluster" || exit 0
        if is_surplus "$cluster"; then
            report 'this node was removed by a scale-down'
            sleep "$POLL_SECONDS"
        else
            set_aside "removed-node-$(identity node)"
        fi
    elif is_surplus "$cluster"; then
        report 'this pod is beyond the replicas of the release. Use "helm upgrade" to add nodes, not "kubectl scale"'
        sleep "$POLL_SECONDS"
    elif is_empty; then
        request_membership
    else
        die "the volume at $volume is not empty, but has no complete node in $SYNAPSEDB_DATA; nothing was changed. Repair \
the volume, or delete this pod's PersistentVolumeClaim if its data is obsolete"
    fi
done
