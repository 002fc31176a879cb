#!/bin/bash
# Runs Prometheus. If TLS is required, the job "synapsedb" scrapes the agents over HTTPS.
set -euo pipefail
# shellcheck source=docker/tls.sh
. tls.sh

config=/etc/synapsedb/prometheus.yml
if tls_is_required; then
    await_file /ca/ca.crt
    # Rule files are relative to the configuration file.
    mkdir -p /tmp/synapsedb
    ln -sf /etc/synapsedb/* /tmp/synapsedb/
    sed 's|^  - job_name: synapsedb\s*$|&\n    scheme: https\n    tls_config: {ca_file: /ca/ca.crt}|' "$config" \
        >/tmp/synapsedb/with-tls.yml
    config=/tmp/synapsedb/with-tls.yml
fi
exec prometheus --config.file="$config" --storage.tsdb.path=/prometheus "$@"
