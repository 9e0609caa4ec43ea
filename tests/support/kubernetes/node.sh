#!/bin/bash
# Process 1 of the node. supervisor.py starts it in new namespaces and in the node's directory.
# The arguments are the cgroup hierarchies, as /proc/self/cgroup names them.
set -eu
[ $$ = 1 ] || { echo "Error: run this script through node.py" >&2; exit 1; }
ADDRESS=10.244.0.1
SERVICES=10.96.0.0/24

hostname k8s-node
mount -t sysfs -o ro sysfs /sys
mount -t tmpfs tmpfs /sys/fs/cgroup
for hierarchy in "$@"; do
    mkdir "/sys/fs/cgroup/${hierarchy#name=}"
    mount -t cgroup -o "${hierarchy/name=/none,name=}" cgroup "/sys/fs/cgroup/${hierarchy#name=}"
done
# These settings apply to the whole machine. The kubelet insists on writing six of them, and gets ordinary files.
for group in vm kernel fs; do
    mount --bind -o ro "/proc/sys/$group" "/proc/sys/$group"
done
mkdir cni lib sysctl
for setting in vm/{overcommit_memory,panic_on_oom} kernel/{panic,panic_on_oops,keys/root_maxkeys,keys/root_maxbytes}; do
    cat "/proc/sys/$setting" >"sysctl/${setting##*/}"
    mount --bind "sysctl/${setting##*/}" "/proc/sys/$setting"
done
mount --bind lib /var/lib
mount --bind log /var/log
mount -t tmpfs tmpfs /run
cat >resolv.conf <<END
nameserver $ADDRESS
search default.svc.cluster.local svc.cluster.local cluster.local
options ndots:5
END
resolver=$(realpath -m /etc/resolv.conf)
[[ $resolver != /run/* ]] || install -D /dev/null "$resolver"
mount --bind resolv.conf "$resolver"
mount --make-rshared /

ip link set lo up
# Without a fixed address, the bridge would change it as pods come and go.
ip link add k8s0 address 02:00:00:00:00:01 type bridge
ip address add $ADDRESS/24 dev k8s0
ip link set k8s0 up
ip route add $SERVICES dev k8s0

cat >cni/10.conflist <<END
{"cniVersion": "0.4.0", "name": "k8s", "plugins": [{"type": "bridge", "bridge": "k8s0", "isDefaultGateway": true,
 "hairpinMode": true, "ipam": {"type": "host-local", "subnet": "10.244.0.0/24"}}]}
END
cat >containerd.toml <<END
version = 2
disabled_plugins = ["io.containerd.internal.v1.opt"]
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "localhost/pause:test"
disable_apparmor = true  # a profile would be loaded for the whole machine
restrict_oom_score_adj = true  # a lower score requires CAP_SYS_RESOURCE
[plugins."io.containerd.grpc.v1.cri".cni]
bin_dir = "/usr/lib/cni"
conf_dir = "$PWD/cni"
END
cat >kubelet.yaml <<END
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
cgroupDriver: cgroupfs
failCgroupV1: false
failSwapOn: false
clusterDNS: [$ADDRESS]
clusterDomain: cluster.local
resolvConf: ""
volumePluginDir: /var/lib/volume-plugins
imageGCHighThresholdPercent: 100
evictionHard: {memory.available: 100Mi}
authentication: {anonymous: {enabled: true}, webhook: {enabled: false}}
authorization: {mode: AlwaysAllow}
END
# The lifetimes are those of kubeadm. There is no upstream server, so other names do not exist.
cat >Corefile <<END
cluster.local in-addr.arpa {
    bind $ADDRESS
    kubernetes {
        kubeconfig $KUBECONFIG test
        ttl 30
    }
    cache 30
}
. {
    bind $ADDRESS
    template ANY ANY {
        rcode NXDOMAIN
    }
}
END
openssl req -x509 -newkey rsa:2048 -nodes -keyout api.key -out api.crt -subj /CN=api \
    -addext "subjectAltName=IP:$ADDRESS,IP:10.96.0.1,DNS:kubernetes.default.svc" 2>log/openssl.log
token=$(openssl rand -hex 16)
echo "$token,admin,admin,system:masters" >tokens.csv
install -m 600 /dev/stdin kubeconfig <<END
apiVersion: v1
kind: Config
current-context: test
clusters: [{name: test, cluster: {server: "https://$ADDRESS:7443", certificate-authority: "$PWD/api.crt"}}]
users: [{name: test, user: {token: "$token"}}]
contexts: [{name: test, context: {cluster: test, user: test}}]
END

start() {
    "$@" >>"log/$1.log" 2>&1 &
    echo $! >"$1.pid"
}

start_api_server() {
    start kube-apiserver --etcd-servers http://127.0.0.1:7479 --secure-port 7443 --advertise-address $ADDRESS \
        --tls-cert-file api.crt --tls-private-key-file api.key --token-auth-file tokens.csv --authorization-mode RBAC \
        --service-cluster-ip-range $SERVICES --service-account-issuer https://kubernetes.default.svc \
        --service-account-key-file api.key --service-account-signing-key-file api.key \
        --kubelet-preferred-address-types InternalIP
}

start etcd --data-dir /run/etcd --listen-client-urls http://127.0.0.1:7479 --advertise-client-urls http://127.0.0.1:7479
start containerd --config containerd.toml
start_api_server

cc -static -o pause -x c - <<END
#include <signal.h>
#include <unistd.h>
int main(void) { signal(SIGCHLD, SIG_IGN); for (;;) pause(); }
END
container=$(buildah from scratch)
buildah add "$container" pause /pause
buildah config --entrypoint '["/pause"]' "$container"
buildah commit --quiet --rm "$container" docker-archive:pause.tar:localhost/pause:test

until kubectl get --raw /readyz >/dev/null 2>&1; do
    kill -0 "$(cat kube-apiserver.pid)"
    sleep 2
done
ctr --namespace k8s.io images import pause.tar
oom_score=$(cat /proc/self/oom_score_adj)
start kube-controller-manager --kubeconfig kubeconfig --leader-elect=false \
    --service-account-private-key-file api.key --root-ca-file api.crt
start kube-scheduler --kubeconfig kubeconfig --leader-elect=false
start kubelet --kubeconfig kubeconfig --config kubelet.yaml --node-ip $ADDRESS --oom-score-adj "$oom_score"
start kube-proxy --kubeconfig kubeconfig --conntrack-max-per-core 0 --oom-score-adj "$oom_score"
start coredns -conf Corefile

mkfifo start-api-server
while read -r; do
    start_api_server
done <>start-api-server
