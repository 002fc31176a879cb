#!/bin/sh
# Runs after the Debian package has been installed or upgraded.
set -e

data=/var/lib/synapsedb
previous_version=${2:-}

# Drains and restarts each running node of this host. If the cluster cannot spare a node, the node keeps its previous
# version, and the installation still succeeds.
update_nodes() {
    for pid_file in "$data"/node-*/agent.pid; do
        kill -0 "$(head -n 1 "$pid_file" 2>/dev/null)" 2>/dev/null || continue
        node=${pid_file%/agent.pid}
        node=${node##*/node-}
        if ! synapsedb update run --data "$data" --node "$node"; then
            echo "synapsedb: the package is installed, but node $node could not be updated." >&2
            echo "Check \"synapsedb status\", then run \"synapsedb update run --node $node\"." >&2
        fi
    done
}

[ "$1" = configure ] || exit 0
# The agents run as the user of PostgreSQL's packages, and so do the commands that root runs.
[ -d "$data" ] || install -d -o postgres -g postgres -m 0711 "$data"
if [ -d /run/systemd/system ]; then
    systemctl daemon-reload
fi
# The unit does not start until a cluster exists. An upgrade keeps the administrator's choice, so the first
# installation must enable the unit even if systemd is not running, as while an image is built.
[ -n "$previous_version" ] || systemctl enable synapsedb.service >/dev/null 2>&1 || true
if [ -n "$previous_version" ] && [ ! -e /etc/synapsedb/no-restart ]; then
    update_nodes
fi
