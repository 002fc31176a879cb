#!/bin/bash
# Runs the agent of a node, as soon as cluster-init has made its files.
#   manager.sh NUMBER
set -euo pipefail

file=/var/lib/synapsedb/node-$1/agent.toml
until [ -f "$file" ]; do
    echo '==> waiting for cluster-init, which creates the passwords and certificates' >&2
    sleep 2
done
if [ "${SYNAPSEDB_MODE:-}" = development ]; then export SYNAPSEDB_NODE__DEVELOPMENT=true; fi
exec synapsedb agent --config "$file"
