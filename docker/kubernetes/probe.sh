#!/bin/bash
# The readiness probe of a pod of the Helm chart. A rolling upgrade must not continue while the node is still drained.
set -euo pipefail

# shellcheck source=docker/kubernetes/objects.sh
. "$(dirname "${BASH_SOURCE[0]}")/objects.sh"

[ -e "$pod_state/prepared" ] || die 'the volume is not prepared yet; see the log of the pod'
ready.sh 2>/dev/null || die 'the node is not ready; see "synapsedb status"'
[ ! -e "$drained_marker" ] || die 'the node is still drained'
