#!/bin/bash
# Makes the cluster once: identity, certificates, passwords. Hands each node what is its own, and waits until all are ready.
#   init.sh AGENT=SERVER ...
set -euo pipefail
# shellcheck source=docker/tls.sh
. tls.sh

say() { printf '==> %s\n' "$*"; }
die() {
    printf 'error: %s\n' "$*" >&2
    exit 1
}

data=/var/lib/synapsedb
if [ "${SYNAPSEDB_MODE:-development}" = development ]; then export SYNAPSEDB_NODE__DEVELOPMENT=true; fi
default=synapsedb

# The password is a file, or what the guide exports; the variable comes first.
given=${POSTGRES_PASSWORD:-}
if [ -z "$given" ] && [ -s "${POSTGRES_PASSWORD_FILE:-}" ]; then given=$(tr -d '\r\n' <"$POSTGRES_PASSWORD_FILE"); fi
unset POSTGRES_PASSWORD POSTGRES_PASSWORD_FILE

# Only reading the secret files needs root: their mode may be 0600, and their owner is a user of the host.
if [ "$(id -u)" -eq 0 ]; then
    if [ -e /run/secrets/grafana_password ]; then
        cat /run/secrets/grafana_password >/grafana/grafana.partial
        mv /grafana/grafana.partial /grafana/grafana.password
    fi
    HOME=/var/lib/postgresql POSTGRES_PASSWORD=$given \
        exec setpriv --reuid postgres --regid postgres --clear-groups "$0" "$@"
fi

choose_password() {
    if [ "${SYNAPSEDB_MODE:-development}" != development ] && { [ -z "$given" ] || [ "$given" = "$default" ]; }; then
        die 'there is no password, and this is not a development cluster (SYNAPSEDB_MODE); nothing was created.
Set POSTGRES_PASSWORD, or write the password to the file that POSTGRES_PASSWORD_FILE names, and start again'
    fi
    export POSTGRES_PASSWORD=${given:-$default}
}

# Says that a cluster which is there keeps its password, where somebody has named another one.
compare_password() {
    if [ -z "$given" ] || [ "$given" = "$default" ]; then return; fi
    PGPASSWORD=$given psql -h "${1#*=}" -U synapsedb synapsedb -c '' >/dev/null 2>&1 ||
        say 'the password that POSTGRES_PASSWORD names is not that of this cluster, which stays as it was: only a new cluster
takes it from there. How to change it: docs/authentication.md#roles-and-passwords'
}

# Hands a node its files; agent.toml comes last, which its manager waits for.
hand_out() {
    local number=$1 from=$data/node-$1 to=/nodes/$1
    if [ ! -f "$to/node-$number/agent.toml" ]; then
        install -d -m 0711 "$to/node-$number"
        cp "$data/cluster.json" "$to/"
        [ ! -e "$data/ca/shared" ] || cp -a "$data/ca" "$to/"
        cp -a "$from/identity.json" "$from/tls" "$from/secrets" "$to/node-$number/"
        [ ! -e "$from/cluster-config.json" ] || cp -a "$from/cluster-config.json" "$to/node-$number/"
        cp "$from/agent.toml" "$to/node-$number/agent.partial"
        printf '\n[backup]\nstore = "/app/data/backups"\n' >>"$to/node-$number/agent.partial"
        sync
        mv "$to/node-$number/agent.partial" "$to/node-$number/agent.toml"
    fi
    cp "$from/secrets/agent.password" "/servers/$number/agent.partial"
    mv "/servers/$number/agent.partial" "/servers/$number/agent.password"
}

# Takes over a node's certificates and CA, which `synapsedb cert rotate` replaces only on the nodes.
collect_certificates() {
    local from=/nodes/$1
    cp -p "$from/node-$1/tls/"{ca.crt,node.crt,node.key} "$data/node-$1/tls/"
    if [ -e "$from/ca/shared" ] && [ "$from/ca/ca.key" -nt "$data/ca/ca.key" ]; then
        cp -p "$from/ca/"{ca.crt,shared,ca.key} "$data/ca/"
    fi
}

hosts=()
for host in "$@"; do hosts+=(--host "$host"); done
if [ ! -f "$data/cluster.json" ]; then
    choose_password
    say "creating a cluster of $# nodes"
    is_new=yes
fi
synapsedb init --data "$data" "${hosts[@]}" >/dev/null
unset POSTGRES_PASSWORD
for number in $(seq $#); do
    hand_out "$number"
    collect_certificates "$number"
done
# For Prometheus.
sed '' "$data"/node-*/tls/ca.crt >/ca/ca.crt

say 'waiting for the nodes'
synapsedb up --data "$data" --sample --timeout "${SYNAPSEDB_INIT_TIMEOUT:-300}" >/dev/null ||
    die 'the cluster is not ready; the lines above say which node, and `docker-compose logs` of its manager and its
server says why. Then start this again: docker-compose restart cluster-init'
[ -n "${is_new:-}" ] || compare_password "$1"
# Clients come by HAProxy, whose checks notice the nodes a moment later. It may be left out.
if getent hosts haproxy >/dev/null; then
    for port in 5001 5002; do
        for attempt in $(seq 60); do
            ! pg_isready -q -h haproxy -p "$port" || break
            [ "$attempt" -lt 60 ] || say "HAProxy has no available node for port $port yet; see: docker-compose logs haproxy"
            sleep 0.5
        done
    done
fi
cat <<'TEXT'
Cluster initialization successful!
  reads     psql "postgresql://synapsedb@localhost:5001/synapsedb"
  writes    psql "postgresql://synapsedb@localhost:5002/synapsedb"
  status    docker exec synapsedb-manager1 synapsedb status
TEXT
