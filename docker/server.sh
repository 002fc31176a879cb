#!/bin/bash
# Stops or starts a node's server from its manager's container. postgres.sh, which shares the directory, keeps the
# server stopped while the file "stop" exists, and locks the directory while the server runs.
#   server.sh stop|start
set -euo pipefail

control=/run/synapsedb
case $1 in
stop)
    touch "$control/stop"
    sync "$control"
    flock "$control" true
    ;;
start) rm -f "$control/stop" ;;
*) exit 2 ;;
esac
