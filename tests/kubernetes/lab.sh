# The LAN and the machines cp1 to cp4. The caller's network namespace is the switch and the client.

export api_vip=192.0.2.100
export api_vip6=2001:db8::100
export bootstrap_token=hamesh.0123456789abcdef
export certificate_key=0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef
export TMPDIR=/var/tmp
hamesh_image=localhost/hamesh:$(hamesh --version | cut -d ' ' -f 2)
wait_timeout=180

step() { printf '%4d s  %s\n' "$SECONDS" "$1"; }

fail() {
    echo "error: $1" >&2
    return 1
}

# wait_for COMMAND...: polls until the condition holds.
wait_for() {
    local deadline=$((SECONDS + wait_timeout))
    until "$@" &>"$work/wait.log"; do
        if ((SECONDS > deadline)); then fail "timed out: $*"$'\n'"$(tail -n 20 "$work/wait.log")"; fi
        sleep 0.5
    done
}

address_of() { echo "192.0.2.1${1#cp}"; }

# The first process of a machine is the only child of its unshare.
init_of() { pgrep --parent "$(<"$work/$1/pid")"; }

# on MACHINE COMMAND...
on() { nsenter --target "$(init_of "$1")" --mount --pid --net --uts --ipc "${@:2}"; }

# logged MACHINE COMMAND...: prints the output only after a failure.
logged() {
    on "$@" &>>"$work/$1/commands.log" || fail "failed on $*"$'\n'"$(tail -n 20 "$work/$1/commands.log")"
}

# The client's kubectl, which connects to the VIP.
kubectl() { command kubectl --kubeconfig "$work/cp1/etc/kubernetes/admin.conf" --request-timeout 30s "$@"; }

create_lan() {
    mount -t tmpfs tmpfs /run
    ip link set lo up
    ip link add lan address 02:00:00:00:00:01 up type bridge
    ip address add 192.0.2.1/24 dev lan
    ip address add 2001:db8::1/64 dev lan nodad
}

connect_to_lan() {
    local machine=$1 peer
    ip netns add "$machine"
    ip link add "$machine" up master lan type veth peer eth0 netns "$machine"
    ip -n "$machine" link set lo up
    ip -n "$machine" link set eth0 up
    ip -n "$machine" address add "$(address_of "$machine")/24" dev eth0
    ip -n "$machine" address add "2001:db8::1${machine#cp}/64" dev eth0 nodad
    ip -n "$machine" route add default via 192.0.2.1

    for peer in cp{1..4}; do
        if [ "$peer" != "$machine" ]; then
            ip -n "$machine" route add "10.244.${peer#cp}.0/24" via "$(address_of "$peer")"
        fi
    done
}

pull_cable() { ip link set "$1" down; }
plug_cable() { ip link set "$1" up; }

# Starts a machine that has containerd and the images.
boot() {
    local machine=$1
    mkdir "$work/$machine" "$cgroup/$machine"
    connect_to_lan "$machine"
    (
        echo 0 >"$cgroup/$machine/cgroup.procs"
        exec ip netns exec "$machine" \
            unshare --mount --pid --uts --ipc --cgroup --fork --mount-proc --kill-child "$here/machine" "$machine"
    ) &>"$work/$machine/boot.log" &
    echo $! >"$work/$machine/pid"
    disown

    wait_for test -s "$work/$machine/var/log/containerd.log"
    wait_for on "$machine" ctr version
    logged "$machine" ctr -n k8s.io images import "$work/hamesh.oci.tar"
    logged "$machine" ctr -n k8s.io images import "$work/base.oci.tar"
    logged "$machine" ctr -n k8s.io images tag localhost/base:1 "localhost/kubernetes/etcd:$etcd_version" \
        localhost/kubernetes/kube-{apiserver,controller-manager,scheduler}:"v$kubernetes_version"
}

# Cuts the power of a machine for good.
destroy() {
    ip link delete "$1"
    kill -KILL "$(init_of "$1")"
}

# run_kubeadm MACHINE init|join [ARGS]
run_kubeadm() {
    envsubst <"$here/kubeadm-$2.yaml" >"$work/$1/kubeadm.yaml"
    logged "$1" kubeadm "${@:2}" --config "$work/$1/kubeadm.yaml"
}

# start_kube_proxy MACHINE nftables|iptables
start_kube_proxy() {
    cat >"$work/$1/kube-proxy.yaml" <<END
apiVersion: kubeproxy.config.k8s.io/v1alpha1
kind: KubeProxyConfiguration
clientConnection: { kubeconfig: /etc/kubernetes/admin.conf }
mode: $2
nodePortAddresses: [0.0.0.0/0]
# The size of the table is a setting of the whole host.
conntrack: { maxPerCore: 0 }
END
    on "$1" kube-proxy --config "$work/$1/kube-proxy.yaml" &>"$work/$1/var/log/kube-proxy.log" &
    disown
}

# etcd_control MACHINE ARGS: runs etcdctl.
etcd_control() {
    local keys=/etc/kubernetes/pki/etcd
    on "$1" etcdctl --cacert $keys/ca.crt --cert $keys/peer.crt --key $keys/peer.key --command-timeout 30s "${@:2}"
}

# container_of MACHINE NAME: prints the ID and the PID of a running container.
container_of() {
    local id
    for id in $(on "$1" ctr -n k8s.io containers list --quiet "labels.\"io.kubernetes.container.name\"==$2"); do
        on "$1" ctr -n k8s.io tasks list | awk -v id="$id" '$1 == id && $3 == "RUNNING" { print $1, $2 }'
    done
}
