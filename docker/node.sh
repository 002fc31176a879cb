#!/bin/bash
# Runs a node whose agent and server share this container; first it joins the cluster by a token.
set -euo pipefail
# shellcheck source=docker/tls.sh
. tls.sh

token=/run/synapsedb/token
until compgen -G "$SYNAPSEDB_DATA/node-*/pgdata/PG_VERSION" >/dev/null; do
    if [ ! -e "$token" ]; then
        echo '==> waiting for the token' >&2
    elif synapsedb node join --no-start --token "$token"; then
        rm "$token"
        break
    fi
    sleep 2
done
exec synapsedb supervise
