#!/bin/bash
# On the primary, performs the next membership change that the pods need: removes a member after a scale-down or the loss
# of its volume, or creates the join tokens of empty pods. Does nothing on other nodes.
set -euo pipefail
shopt -s inherit_errexit

# shellcheck source=docker/kubernetes/objects.sh
. "$(dirname "${BASH_SOURCE[0]}")/objects.sh"

# Prints "ID STATUS HOST" for each member that has not been removed.
members() {
    jq -r '.state.members | to_entries[] | select(.value.status != "removed")
        | "\(.key) \(.value.status) \(.value.addresses.http | sub(":[0-9]+$"; ""))"' <<<"$raft"
}

# responds ID HOST
responds() {
    [ "$(curl --silent --fail --max-time 5 --noproxy '*' "http://$2:8080/health" | jq .node)" = "$1" ]
}

# Prints the members except $1 whose agents do not respond.
silent_members() {
    local node host
    members | while read -r node _ host; do
        [ "$node" = "$1" ] || responds "$node" "$host" || printf '%s ' "$node"
    done
}

# Gives the pods what they cannot learn from the agents.
publish() {
    local data
    data=$(jq --arg id "$(identity cluster_id)" --rawfile ca "$trust_file" --argjson cluster "$cluster" '
        [.state.members | to_entries[] | select(.value.status == "removed" and .value.uuid != "")
            | {key: "removed.\(.value.uuid)", value: .key}]
        | from_entries + {"ca.crt": $ca, "cluster-id": ($cluster.data["cluster-id"] // $id)}
        | with_entries(select($cluster.data[.key] != .value))' <<<"$raft")
    [ "$data" = '{}' ] || printf '{"data": %s}' "$data" | patch_object "$cluster_object" merge
}

# remove ID STATUS REASON [drain]. A removal cannot be reverted, so it starts only if the other members can complete it.
remove() {
    local silent=''
    [ "$2" = joining ] || silent=$(silent_members "$1")
    if [ -n "$silent" ]; then
        report "cannot remove node $1 ($3) while these nodes do not respond: $silent"
        return
    fi
    say "removing node $1: $3"
    if [ "${4:-}" = drain ]; then
        synapsedb node drain "$1"
        # The new primary continues.
        [ "$1" != "$own" ] || exit 0
    fi
    synapsedb node part "$1" --timeout 60
    exit
}

# scale_down ID STATUS HOST
scale_down() {
    if [ "$2" != active ]; then
        remove "$1" "$2" 'the release was scaled down'
    elif responds "$1" "$3"; then
        remove "$1" "$2" 'the release was scaled down' drain
    else
        report "node $1 is beyond the replicas of the release, but does not respond, and might have transactions that no \
other node has. Start its pod, or run \"synapsedb node part $1\""
    fi
}

# replace ID STATUS HOST
replace() {
    if responds "$1" "$3"; then
        report "the pod of node $1 has reported an empty volume, but the node still responds"
    elif [ "$2" != joining ] && [ "$REPLACE_LOST_NODES" != true ]; then
        # This includes a leaving node, whose removal the operator's command completes.
        report "the volume of node $1 is empty. Attach the correct volume, or run \"synapsedb node part $1\""
    else
        remove "$1" "$2" 'its volume is empty'
    fi
}

request_of() { jq -r --arg key "$1" '.data[$key] // "" | select(@base64d | startswith("request:"))' <<<"$join"; }

# The test makes the patch fail if the pod has withdrawn or replaced its request.
issue_token() {
    local token
    say "creating a join token for $(host_of "$1")"
    token=$(synapsedb node token --host "$(host_of "$1")" 2>"$pod_state/token.log") || die "$(<"$pod_state/token.log")"
    jq --raw-input --arg path "/data/$1" --arg request "$(request_of "$1")" \
        '[{op: "test", path: $path, value: $request}, {op: "replace", path: $path, value: @base64}]' <<<"$token" |
        patch_object "$join_object" json
}

curl --silent --fail --max-time 5 --noproxy '*' --output /dev/null http://127.0.0.1:8080/primary || exit 0
own=$(identity node)
trust_file=$SYNAPSEDB_DATA/node-$own/tls/ca.crt
# The members are read before the requests. Otherwise, a pod could join in between, and its new node would be removed.
raft=$(curl --silent --show-error --fail --max-time 10 --noproxy '*' --cacert "$trust_file" \
    --resolve "$(host_of "$ordinal"):8080:127.0.0.1" "https://$(host_of "$ordinal"):8080/raft/status")
cluster=$(get_object "$cluster_object")
join=$(get_object "$join_object")
replicas=$(jq -e '.data.replicas | tonumber' <<<"$cluster")
# A new cluster starts with a backup schedule, and `doctor` would warn that the chart's schedule overrides it.
if jq -e '.data | has("ca.crt") | not' <<<"$cluster" >/dev/null; then
    synapsedb config unset backup.every_hours >/dev/null || true
fi
publish
# The previous removal is complete when its node no longer votes.
jq -e '. as $raft | all(.voters[]; $raft.state.members[tostring].status != "removed")' <<<"$raft" >/dev/null || exit 0

declare -A has_member
while read -r -u 3 node status host; do
    index=${host%%.*}
    index=${index##*-}
    # Members outside this StatefulSet are left alone.
    [[ $index =~ ^[0-9]+$ && $host == "$(host_of "$index")" ]] || continue
    has_member[$index]=yes
    if [ "$index" -ge "$replicas" ]; then
        scale_down "$node" "$status" "$host"
    elif [ -n "$(request_of "$index")" ]; then
        replace "$node" "$status" "$host"
    elif [ "$status" = leaving ]; then
        remove "$node" "$status" 'its removal has already started'
    fi
done 3< <(members)
for ((index = 0; index < replicas; index++)); do
    if [ -z "${has_member[$index]:-}" ] && [ -n "$(request_of "$index")" ]; then issue_token "$index"; fi
done
