#!/usr/bin/env bash
# Tests the Helm chart on a temporary single-node Kubernetes, under a banking workload:
#   scripts/test-kubernetes.sh [PROGRAM [SCENARIO...]]     PROGRAM goes into the image, and must run on Debian 13
# Needs root, cgroup v1, Docker with its containerd and runc, iptables, openssl, psql and micromamba. Nothing is pulled:
# Kubernetes comes from conda-forge, and the base image from scripts/test-docker.sh. Only these downloads remain afterwards.
set -euo pipefail

cd "$(dirname "${BASH_SOURCE[0]}")/.."
# shellcheck source=scripts/test-tools.sh
. scripts/test-tools.sh

say() { printf '==> %s\n' "$*" >&2; }
die() {
    printf 'error: %s\n' "$*" >&2
    exit 1
}

build_images() {
    local base=synapsedb-test-base context=$directory/context
    docker image inspect "$base" >/dev/null 2>&1 || scripts/test-docker.sh --prepare >/dev/null
    mkdir -p "$context/docker/bin"
    tar -c --exclude=docker/bin Dockerfile docker | tar -x -C "$context"
    strip -o "$context/docker/bin/synapsedb" "$program"
    docker build --quiet --force-rm --target node --tag "$name:node" --build-arg "BASE_IMAGE=$base" \
        --build-arg BINARY=bin/synapsedb "$context"
    printf 'FROM %s:node\nENTRYPOINT ["sleep", "infinity"]\n' "$name" | docker build --quiet --tag "$name:pause" -
    docker save --output "$directory/images.tar" "$name:node" "$name:pause"
}

clean_up() {
    docker rmi "$name:pause" "$name:node" >/dev/null 2>&1 || true
    rm -rf --one-file-system "$directory"
}

program=${1:-bin/synapsedb}
[ "$(id -u)" = 0 ] || die 'this test needs root'
[ -x "$program" ] || die "$program is not an executable; build it with ./start.sh, or specify another binary"
for tool in docker containerd ctr runc iptables openssl psql micromamba; do
    command -v "$tool" >/dev/null || die "$tool is missing"
done
kubernetes=$(conda_programs kubernetes kubernetes-{server,node,client}=1.34 kubernetes-helm cni-plugins coredns etcd)
moto=$(conda_programs moto moto)

name=synapsedb-kubernetes-test-$$
directory=$(mktemp -d "/var/tmp/$name.XXXX")
trap clean_up EXIT
say 'building the images'
build_images >/dev/null
PATH=$kubernetes:$PATH scripts/kubernetes-node.sh "$directory" "$name:pause" \
    python3 -B tests/integration/test_kubernetes.py --image "$name:node" --directory "$directory" \
    --moto "$moto/moto_server" "${@:2}"
