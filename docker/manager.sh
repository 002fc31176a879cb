#!/bin/bash
# Runs the agent of a node, as soon as cluster-init has made its files.
#   manager.sh NUMBER
set -euo pipefail
# shellcheck source=docker/tls.sh
. tls.sh

file=/var/lib/synapsedb/node-$1/agent.toml
until [ -f "$file" ]; do
    echo '==> waiting for cluster-init, which creates the passwords and certificates' >&2
    sleep 2
done
if tls_is_required; then (share_certificate "${file%/*}/tls" &); fi
exec synapsedb agent --config "$file"
