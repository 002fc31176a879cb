#!/bin/sh
# Precedes the binary in PATH, so that the agent and the commands of `docker exec` run in the same mode.
if [ "${SYNAPSEDB_MODE:-}" = development ]; then export SYNAPSEDB_NODE__DEVELOPMENT=true; fi
exec /usr/local/bin/synapsedb "$@"
