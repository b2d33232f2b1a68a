#!/usr/bin/env bash
# Runs a command beside a Kubernetes cluster of one node, with a real kubelet and containerd.
# Usage: tests/kubernetes/cluster.sh COMMAND...
#
# The cluster and the command run in namespaces and control groups of their own, and in a temporary
# directory. Nothing outside them is changed. Requires root, and version 1 of the control groups.
set -euo pipefail
tools=${QUORATE_CLOUD_TOOLS:-$HOME/.cache/quorate/cloud-tools}
controllers=(devices freezer pids)
export NODE_IP=10.90.0.1

install_programs() {
    "$(dirname "$0")/../install-prerequisites.sh"
    if ! command -v nft >/dev/null; then
        DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends nftables
    fi
    [ ! -e "$tools/kubelet/.installed" ] || return 0
    rm -rf "$tools/kubelet"
    micromamba create --quiet --yes --prefix "$tools/kubelet" --channel conda-forge kubernetes-node=1.34.3
    # Installing these packages would start a containerd for the whole machine.
    (cd "$tools/kubelet" && apt-get download -qq containerd runc containernetworking-plugins)
    for package in "$tools"/kubelet/*.deb; do dpkg -x "$package" "$tools/kubelet"; done
    touch "$tools/kubelet/.installed"
}

if [ -z "${CLUSTER_DIR:-}" ]; then
    if [ ! -d /sys/fs/cgroup/devices ]; then
        echo 'cluster.sh: this machine lacks version 1 of the control groups' >&2 && exit 1
    fi
    install_programs
    directory=$(mktemp -dp /var/tmp) groups=()
    for controller in "${controllers[@]}"; do
        groups+=("/sys/fs/cgroup/$controller$(sed -n "s/^[0-9]*:$controller://p" /proc/self/cgroup)/qrt-$$")
    done
    trap 'find "${groups[@]}" -depth -type d -delete; rm -rf "$directory"' EXIT
    mkdir "${groups[@]}"
    (
        for group in "${groups[@]}"; do echo "$BASHPID" >"$group/cgroup.procs"; done
        CLUSTER_DIR=$directory exec unshare --mount --net --uts --ipc --cgroup --pid --kill-child \
            --mount-proc --propagation private "$(realpath "$0")" "$@"
    )
    exit
fi

cd "$CLUSTER_DIR"
PATH=$tools/conda/bin:$tools/kubelet/bin:$tools/kubelet/usr/bin:$tools/kubelet/usr/sbin:$PATH:/usr/sbin
export KUBECONFIG=$PWD/kubeconfig CONTAINERD_NAMESPACE=k8s.io HOME=$PWD QUORATE_CLOUD_TOOLS=$tools no_proxy='*'
unset {http,https}_proxy {HTTP,HTTPS}_PROXY
mkdir logs

# daemon NAME COMMAND...
daemon() { "${@:2}" >"logs/$1" 2>&1 & }

eventually() {
    local deadline=$((SECONDS + 300)) output
    until output=$("$@" 2>&1); do
        if [ "$SECONDS" -gt "$deadline" ]; then echo "timed out: $*: $output" >&2 && exit 1; fi
        sleep 1
    done
}

# load_image NAME DIRECTORY ENTRYPOINT
load_image() {
    local archive
    archive=$(mktemp -dp .)
    tar -cf "$archive/layer.tar" -C "$2" .
    printf '{"architecture": "%s", "os": "linux", "config": {"Entrypoint": ["%s"], "Env": ["PATH=/usr/bin"]},
        "rootfs": {"type": "layers", "diff_ids": ["sha256:%s"]}}' \
        "$(dpkg --print-architecture)" "$3" "$(sha256sum <"$archive/layer.tar" | cut -c -64)" >"$archive/config.json"
    printf '[{"Config": "config.json", "RepoTags": ["%s"], "Layers": ["layer.tar"]}]' "$1" >"$archive/manifest.json"
    tar -c -C "$archive" layer.tar config.json manifest.json | ctr images import - >/dev/null
}
export -f daemon eventually load_image

isolate() {
    local controller directory
    umount -R /sys/fs/cgroup
    mount -t sysfs sysfs /sys
    mount -t tmpfs tmpfs /sys/fs/cgroup
    for controller in "${controllers[@]}"; do
        mount --mkdir -t cgroup -o "$controller" cgroup "/sys/fs/cgroup/$controller"
    done
    for directory in /run /var/lib /var/log; do mount -t tmpfs tmpfs $directory; done
    # Secrets are mounted here, and must reach the containers.
    mkdir kubelet
    mount --bind --make-shared kubelet kubelet
    hostname node
    ip link set lo up
    ip link add eth0 up type veth peer name eth1
    ip link set eth1 up
    ip address add $NODE_IP/24 dev eth0
    ip route add default via 10.90.0.254
    echo 1 >/proc/sys/net/ipv4/ip_forward
}

start_containerd() {
    mkdir cni pause
    cat >cni/pods.conflist <<END
{"cniVersion": "1.0.0", "name": "pods", "plugins": [{"type": "ptp",
 "ipam": {"type": "host-local", "subnet": "10.91.0.0/24", "routes": [{"dst": "0.0.0.0/0"}]}}]}
END
    cat >containerd.toml <<END
version = 2
root = "$PWD/containerd"
[plugins."io.containerd.internal.v1.opt"]
path = "$PWD/opt"
[plugins."io.containerd.grpc.v1.cri"]
disable_cgroup = true
disable_apparmor = true
restrict_oom_score_adj = true
sandbox_image = "localhost/pause:1"
cni = { bin_dir = "$tools/kubelet/usr/lib/cni", conf_dir = "$PWD/cni" }
END
    daemon containerd containerd --config containerd.toml
    echo 'int pause(void); int main(void) { return pause(); }' | cc -static -x c -o pause/pause -
    eventually ctr version
    load_image localhost/pause:1 pause /pause
}

start_control_plane() {
    openssl genrsa -out accounts.key 2048
    echo secret,admin,1,system:masters >tokens
    daemon etcd etcd --data-dir /run/etcd
    # The feature gate gives pods the zone of their node. It is on by default from Kubernetes 1.35.
    daemon apiserver kube-apiserver --etcd-servers http://127.0.0.1:2379 --cert-dir certificates \
        --{bind,advertise}-address=$NODE_IP --service-cluster-ip-range 10.92.0.0/24 \
        --token-auth-file tokens --authorization-mode RBAC --service-account-issuer test \
        --service-account-{,signing-}key-file=accounts.key --kubelet-preferred-address-types InternalIP \
        --feature-gates PodTopologyLabelsAdmission=true
    eventually curl -fsS --cacert certificates/apiserver.crt https://$NODE_IP:6443/readyz
    {
        kubectl config set-cluster test --server https://$NODE_IP:6443 \
            --certificate-authority certificates/apiserver.crt
        kubectl config set-credentials admin --token secret
        kubectl config set-context test --cluster test --user admin
        kubectl config use-context test
    } >/dev/null
    local common=(--kubeconfig kubeconfig --secure-port 0 --leader-elect=false) loops
    loops=endpointslice,statefulset,serviceaccount,root-ca-cert-publisher,persistentvolume-binder
    loops+=,pvc-protection,pv-protection,disruption,garbagecollector,nodelifecycle
    daemon controllers kube-controller-manager "${common[@]}" --controllers $loops \
        --root-ca-file certificates/apiserver.crt
    daemon scheduler kube-scheduler "${common[@]}"
    daemon proxy kube-proxy --kubeconfig kubeconfig --proxy-mode nftables --oom-score-adj 1 \
        --conntrack-{max-per-core,tcp-timeout-established,tcp-timeout-close-wait}=0
    printf '.:53 {\nbind %s\nkubernetes cluster.local {\nkubeconfig kubeconfig test\n}\n}\n' $NODE_IP >Corefile
    daemon dns coredns
}

# Runs in a mount namespace of its own.
run_kubelet() {
    local setting controller
    # A kubelet changes these settings when they differ from its wishes. They belong to the whole
    # machine, so it gets plain files in their place.
    for setting in vm/{overcommit_memory,panic_on_oom} kernel/{panic,panic_on_oops,keys/root_max{keys,bytes}}; do
        cat "/proc/sys/$setting" >"kubelet-${setting##*/}"
        mount --bind "kubelet-${setting##*/}" "/proc/sys/$setting"
    done
    touch kubelet-kmsg
    mount --bind kubelet-kmsg /dev/kmsg
    for controller in cpu cpuacct cpuset memory; do
        mount --mkdir -t cgroup -o "$controller" cgroup "/sys/fs/cgroup/$controller"
        mount -o remount,bind,ro "/sys/fs/cgroup/$controller"
    done
    exec kubelet --config kubelet.yaml --kubeconfig kubeconfig --root-dir "$PWD/kubelet" --node-ip "$NODE_IP"
}

start_node() {
    cat >kubelet.yaml <<END
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
authentication: { anonymous: { enabled: true }, webhook: { enabled: false } }
authorization: { mode: AlwaysAllow }
cgroupsPerQOS: false
enforceNodeAllocatable: []
failSwapOn: false
oomScoreAdj: 1
maxOpenFiles: $(ulimit -Hn)
makeIPTablesUtilChains: false
localStorageCapacityIsolation: false
imageGCHighThresholdPercent: 100
evictionHard: { memory.available: "0%" }
resolvConf: ""
clusterDNS: [$NODE_IP]
clusterDomain: cluster.local
syncFrequency: 10s
END
    daemon kubelet unshare --mount --propagation unchanged bash -euc "$(declare -f run_kubelet); run_kubelet"
    eventually kubectl wait --for condition=Ready node/node --timeout 1s
}

# There is no provisioner, and a volume is not used again once it has been released.
create_volumes() {
    local number
    kubectl apply --filename - <<END
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: { name: local, annotations: { storageclass.kubernetes.io/is-default-class: "true" } }
provisioner: kubernetes.io/no-provisioner
volumeBindingMode: WaitForFirstConsumer
END
    for number in {1..12}; do
        mkdir -p "volumes/v$number"
        kubectl apply --filename - <<END
apiVersion: v1
kind: PersistentVolume
metadata: { name: v$number }
spec:
  storageClassName: local
  capacity: { storage: 10Gi }
  accessModes: [ReadWriteOnce]
  local: { path: $PWD/volumes/v$number }
  nodeAffinity:
    required: { nodeSelectorTerms: [{ matchExpressions: [{ key: kubernetes.io/hostname, operator: Exists }] }] }
END
    done
}

trap '[ $? = 0 ] || tail --lines 5 logs/* | cut -c -300 >&2' EXIT
isolate
start_containerd
start_control_plane
start_node
create_volumes >/dev/null
echo "Kubernetes is ready after $SECONDS s."
trap - EXIT
"$@"
