#!/usr/bin/env bash
# Runs a command on a temporary single-node Kubernetes, which ends with the command:
#   scripts/kubernetes-node.sh DIRECTORY PAUSE_IMAGE COMMAND...
# DIRECTORY has the images in images.tar, and receives the state and the logs. All processes run in private network, mount
# and PID namespaces, with their own containerd and without a route to the host. The components must be on the PATH.
set -euo pipefail

readonly ADDRESS=10.244.0.1 SUBNET=10.244.0.0/24 directory=$1 pause_image=$2 cgroup=${1##*/}
export KUBECONFIG=$directory/kubeconfig HELM_CACHE_HOME=$directory/helm KUBECACHEDIR=$directory/cache

die() {
    printf 'error: %s\n' "$*" >&2
    exit 1
}

await() {
    local deadline=$((SECONDS + 300))
    until "$@" >/dev/null 2>&1; do
        if [ "$SECONDS" -ge "$deadline" ]; then
            tail -n 10 "$directory"/*.log >&2
            die "timed out waiting for: $*"
        fi
        sleep 1
    done
}

start() { "$@" >"$directory/$1.log" 2>&1 & }

create_cgroups() {
    local hierarchy
    [ -d /sys/fs/cgroup/cpuset ] || die 'the host does not use cgroup v1'
    for hierarchy in $(findmnt --raw --noheadings --types cgroup,cgroup2 --output TARGET); do
        mkdir "$hierarchy/$cgroup"
    done
    cp /sys/fs/cgroup/cpuset/cpuset.{cpus,mems} "/sys/fs/cgroup/cpuset/$cgroup/"
    # By default, all pods together would get the CPU share of a single process of a busy host.
    echo 8192 >"/sys/fs/cgroup/cpu/$cgroup/cpu.shares"
}

remove_cgroups() { find /sys/fs/cgroup/*/"$cgroup" -depth -type d -delete 2>/dev/null; }

isolate() {
    local path setting
    # Kubernetes and containerd have fixed paths in these directories.
    for path in /run /var/lib /var/log; do mount -t tmpfs tmpfs "$path"; done
    # The kubelet would change these settings for the entire host.
    for setting in vm/overcommit_memory=1 vm/panic_on_oom=0 kernel/panic=10 kernel/panic_on_oops=1 \
        kernel/keys/root_maxkeys=1000000 kernel/keys/root_maxbytes=25000000; do
        path=$(mktemp -p /run)
        echo "${setting#*=}" >"$path"
        mount --bind "$path" "/proc/sys/${setting%=*}"
    done
    mount --make-rshared /
    hostname kubernetes-test
    ip link set lo up
    ip link add cni0 address 02:00:00:00:00:01 type bridge
    ip address add "$ADDRESS/24" dev cni0
    ip link set cni0 up
    ip route add default dev cni0
    echo 1 >/proc/sys/net/ipv4/ip_forward
    echo 1 >/proc/sys/net/bridge/bridge-nf-call-iptables
}

start_containerd() {
    mkdir "$directory/cni"
    cat >"$directory/cni/bridge.conflist" <<JSON
{"cniVersion": "1.0.0", "name": "test", "plugins": [{"type": "bridge", "bridge": "cni0", "hairpinMode": true,
  "ipam": {"type": "host-local", "subnet": "$SUBNET", "routes": [{"dst": "0.0.0.0/0", "gw": "$ADDRESS"}]}}]}
JSON
    cat >"$directory/containerd.toml" <<TOML
version = 2
root = "$directory/containerd"
disabled_plugins = ["io.containerd.internal.v1.opt"]
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "$pause_image"
restrict_oom_score_adj = true
disable_apparmor = true
cni = {conf_dir = "$directory/cni", bin_dir = "$(dirname "$(command -v cnitool)")/../lib/cni"}
TOML
    start containerd --config "$directory/containerd.toml"
    await ctr version
    ctr --namespace k8s.io images import "$directory/images.tar" >/dev/null
}

start_control_plane() {
    local token key=$directory/server.key certificate=$directory/server.crt
    token=$(openssl rand -hex 16)
    echo "$token,admin,admin,system:masters" >"$directory/tokens.csv"
    openssl req -x509 -newkey rsa:2048 -nodes -days 2 -subj /CN=kubernetes -keyout "$key" -out "$certificate" \
        -addext "subjectAltName=IP:$ADDRESS,IP:10.96.0.1" 2>/dev/null
    cat >"$KUBECONFIG" <<YAML
apiVersion: v1
kind: Config
current-context: test
clusters: [{name: test, cluster: {server: "https://$ADDRESS:6443", certificate-authority: "$certificate"}}]
users: [{name: test, user: {token: "$token"}}]
contexts: [{name: test, context: {cluster: test, user: test}}]
YAML
    start etcd --data-dir /run/etcd
    start kube-apiserver --etcd-servers http://127.0.0.1:2379 --advertise-address "$ADDRESS" \
        --service-cluster-ip-range 10.96.0.0/24 --authorization-mode RBAC --token-auth-file "$directory/tokens.csv" \
        --tls-cert-file "$certificate" --tls-private-key-file "$key" --kubelet-preferred-address-types InternalIP \
        --service-account-issuer https://kubernetes.default.svc --service-account-key-file "$key" \
        --service-account-signing-key-file "$key"
    await kubectl get --raw /readyz
    start kube-controller-manager --kubeconfig "$KUBECONFIG" --leader-elect=false --secure-port 0 \
        --root-ca-file "$certificate" --service-account-private-key-file "$key" --flex-volume-plugin-dir /run/volume-plugins \
        --node-monitor-grace-period 10m
    start kube-scheduler --kubeconfig "$KUBECONFIG" --leader-elect=false --secure-port 0
}

start_node() {
    cat >"$directory/kubelet.yaml" <<YAML
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
authentication: {anonymous: {enabled: true}, webhook: {enabled: false}}
authorization: {mode: AlwaysAllow}
cgroupRoot: /$cgroup
clusterDNS: [$ADDRESS]
clusterDomain: cluster.local
resolvConf: ""
failSwapOn: false
oomScoreAdj: 0
evictionHard: {memory.available: 100Mi}
imageGCHighThresholdPercent: 100
localStorageCapacityIsolation: false
volumePluginDir: /run/volume-plugins
YAML
    start kubelet --kubeconfig "$KUBECONFIG" --config "$directory/kubelet.yaml" --root-dir "$directory/kubelet" \
        --node-ip "$ADDRESS"
    # Zero leaves the host's connection tracking limits unchanged.
    start kube-proxy --kubeconfig "$KUBECONFIG" --cluster-cidr "$SUBNET" --conntrack-max-per-core 0 \
        --conntrack-tcp-timeout-established 0 --conntrack-tcp-timeout-close-wait 0 --oom-score-adj 0
    # Records are cached for 30 seconds, as in a cluster of kubeadm.
    cat >"$directory/Corefile" <<CONF
.:53 {
    bind $ADDRESS
    kubernetes cluster.local {
        kubeconfig $KUBECONFIG test
        ttl 30
    }
    cache 30
}
CONF
    start coredns -conf "$directory/Corefile"
    await kubectl wait --for condition=Ready node/kubernetes-test --timeout 5s
    await kubectl get serviceaccount default
}

if [ $$ != 1 ]; then
    trap 'kill -KILL $! 2>/dev/null || true; await remove_cgroups' EXIT
    create_cgroups
    unshare --net --mount --uts --ipc --pid --mount-proc --kill-child "$0" "$@" &
    wait $!
    exit
fi
isolate
start_control_plane
start_containerd
start_node
"${@:3}"
