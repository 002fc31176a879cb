# The Kubernetes objects through which the pods of the Helm chart cooperate. The other scripts source this file.
#
#   ConfigMap NAME-cluster   replicas       the number of members, from the chart
#                            cluster-id     recorded before the first agent starts; no pod creates a cluster while it exists
#                            removed.UUID   the node ID of each removed member
#                            ca.crt         the trust file, for clients and Prometheus
#   Secret NAME-join         ORDINAL        "request:…" from a pod with an empty volume, which the primary replaces with a token
# shellcheck shell=bash disable=SC2034

readonly cluster_object=configmaps/$CHART_NAME-cluster join_object=secrets/$CHART_NAME-join
readonly ordinal=${POD_NAME##*-} volume=${SYNAPSEDB_DATA%/*}
# Survives a restart of the container, but not the pod.
readonly pod_state=/tmp/pod
# Exists while the pod, rather than an operator, has drained the node.
readonly drained_marker=$volume/drained
readonly POLL_SECONDS=3

say() { printf '==> %s\n' "$*" >&2; }
die() {
    printf 'error: %s\n' "$*" >&2
    exit 1
}

# Reports a lasting condition every 30 seconds.
report() {
    local message
    message="$((EPOCHSECONDS / 30)) $*"
    if ! grep -qsxF "$message" "$pod_state/reported"; then
        say "$*"
        printf '%s\n' "$(tail -n 15 "$pod_state/reported" 2>/dev/null)" "$message" >"$pod_state/reported"
    fi
}

host_of() { printf '%s-%s.%s' "$CHART_NAME" "$1" "$CHART_DOMAIN"; }

# Prints a field of the identity of this volume's node.
identity() { jq -er ".$1" "$SYNAPSEDB_DATA"/node-*[0-9]/identity.json; }

# api PATH [CURL OPTIONS]
api() {
    local account=/var/run/secrets/kubernetes.io/serviceaccount server=$KUBERNETES_SERVICE_HOST
    [[ $server != *:* ]] || server="[$server]"
    curl --silent --show-error --fail --max-time 10 --noproxy '*' --cacert "$account/ca.crt" \
        --header @<(printf 'Authorization: Bearer %s\n' "$(<"$account/token")") \
        "${@:2}" "https://$server:$KUBERNETES_SERVICE_PORT/api/v1/$1"
}

get_object() { api "namespaces/$POD_NAMESPACE/$1"; }

# patch_object OBJECT merge|json: applies the patch on standard input.
patch_object() {
    api "namespaces/$POD_NAMESPACE/$1" --request PATCH --header "Content-Type: application/$2-patch+json" \
        --data-binary @- --output /dev/null
}

# Succeeds if the ConfigMap $1 proves that this pod is beyond the number of members.
is_surplus() { jq -e --argjson ordinal "$ordinal" '$ordinal >= (.data.replicas | tonumber)' <<<"$1" >/dev/null; }

# Succeeds if the ConfigMap $1 proves that this volume's node was removed.
is_removed() { jq -e --arg key "removed.$(identity uuid)" '.data | has($key)' <<<"$1" >/dev/null; }

withdraw_request() { printf '{"data": {"%s": null}}' "$ordinal" | patch_object "$join_object" merge; }
