# The steps of deploy/docs/how-to/kubernetes.md, and the failures that the result must survive. Started by ./run.
set -euo pipefail
shopt -s inherit_errexit
source "$here/lab.sh"

ingress_vip=192.0.2.101
manifests=/etc/kubernetes/manifests
# The machines that are members of both clusters and have their cable.
members=()
# The options with which curl authenticates, once the check has a certificate.
credentials=()

# image_hamesh MACHINE ARGS: the manual's shell function. The machines have no CPU controller.
image_hamesh() {
    on "$1" mkdir -p /run/hamesh /etc/hamesh
    on "$1" ctr -n k8s.io run --rm --cpu-shares 0 \
        --mount type=bind,src=/run/hamesh,dst=/run/hamesh,options=rbind \
        --mount type=bind,src=/etc/hamesh,dst=/etc/hamesh,options=rbind \
        "$hamesh_image" "hamesh-$$" hamesh "${@:2}"
}

# status_is MACHINE FILTER: tests the status with jq. Polling uses the binary, which is cheaper than a container.
status_is() {
    on "$1" hamesh status --json >"$work/status.json" || true
    if [ "$(jq "$2" "$work/status.json")" = true ]; then return; fi
    on "$1" hamesh status
    return 1
}

holder_of() { on "${members[0]}" hamesh status --json | jq -er ".vips[] | select(.name == \"$1\") | .holder"; }

# others MACHINE: prints the other members.
others() { printf '%s\n' "${members[@]}" | grep -vx "$1"; }

is_api_ready() { curl -fsSk --max-time 2 "${credentials[@]}" "https://${1:-$api_vip}:6443/readyz"; }

# This read needs etcd's leader, whereas /readyz can still succeed just after its loss.
has_etcd_leader() { kubectl --request-timeout 5s get namespace default; }

# Waits until all members are voters, all checks pass, and every API server is ready.
wait_until_healthy() {
    local machine count=${#members[@]}
    for machine in "${members[@]}"; do
        wait_for is_api_ready "$(address_of "$machine")"
        wait_for status_is "$machine" ".health == \"ok\" and (.nodes | length == $count and all(.voter and .reachable))"
    done
}

# expect_moved GROUP MACHINE: waits until another node holds the VIP.
expect_moved() {
    wait_for status_is "$(others "$2" | sed -n 1p)" \
        ".vips[] | select(.name == \"$1\") | .holder != null and .holder != \"$2\""
}

# expect_api_write NAME
expect_api_write() {
    wait_for is_api_ready
    wait_for has_etcd_leader
    kubectl create configmap "$1" >/dev/null
    wait_for kubectl --server "https://[$api_vip6]:6443" get configmap "$1"
}

responds_with() { [ "$("${@:2}")" = "$1" ]; }

# Both stand-ins must respond from the holder: to the client, to every node, and to a pod on a standby.
expect_ingress() {
    local holder machine url pod
    holder=$(holder_of ingress)
    wait_for has_ingress_pods
    pod=$(kubectl get pods -l app=pod-network -o name --field-selector "spec.nodeName=$(others "$holder" | sed -n 1p)")

    for url in "http://$ingress_vip"{:80,:30080}; do
        wait_for responds_with "$holder" curl -fsS --max-time 2 "$url"
        for machine in "${members[@]}"; do
            wait_for responds_with "$holder" on "$machine" curl -fsS --max-time 2 "$url"
        done
        wait_for responds_with "$holder" kubectl exec "$pod" -- busybox timeout 2 busybox wget -qO- "$url"
    done
}

has_ingress_pods() {
    local machine
    for machine in "${members[@]}"; do
        curl -fsS --max-time 2 "http://$(address_of "$machine")"{:80,:30080} --fail-early || return
    done
}

create_first_node() {
    step "cp1: kubeadm init through a dual-stack VIP"
    boot cp1
    image_hamesh cp1 static-pod --vip "$api_vip/24" --vip "$api_vip6/64" >"$work/cp1$manifests/hamesh.yaml"
    run_kubeadm cp1 init --upload-certs
    start_kube_proxy cp1 nftables
    members=(cp1)
}

# join_with_token_file MACHINE
join_with_token_file() {
    step "$1: join with a token file"
    boot "$1"
    if [ "${#credentials[@]}" != 0 ]; then cp "$work/${members[0]}"/etc/hamesh/api.{crt,key} "$work/$1/etc/hamesh"; fi
    image_hamesh "${members[0]}" token >"$work/$1/etc/hamesh/token"
    image_hamesh "$1" static-pod --token-file /etc/hamesh/token >"$work/$1$manifests/hamesh.yaml"
    run_kubeadm "$1" join
    start_kube_proxy "$1" nftables
    members+=("$1")

    # Later starts must not need the token.
    wait_for status_is "$1" .cluster.quorum
    rm "$work/$1/etc/hamesh/token"
}

# join_with_variable MACHINE: its kube-proxy is the one that uses iptables.
join_with_variable() {
    local token
    step "$1: join with HAMESH_JOIN_TOKEN"
    boot "$1"
    token=$(image_hamesh "${members[0]}" token)
    image_hamesh "$1" static-pod --token-file /etc/hamesh/token |
        sed "s/args: .*/env: [{ name: HAMESH_JOIN_TOKEN, value: \"${token##* }\" }]/" >"$work/$1$manifests/hamesh.yaml"
    run_kubeadm "$1" join
    start_kube_proxy "$1" iptables
    members+=("$1")
}

status_is_available_through_kubectl() {
    wait_for kubectl -n kube-system get pod hamesh-cp3
    kubectl -n kube-system exec hamesh-cp3 -- hamesh status >/dev/null
}

add_ingress() {
    step "add a VIP for an ingress on the host's network and on a NodePort"
    kubectl apply -f "$here/ingress.yaml" >/dev/null
    wait_for has_ingress_pods

    image_hamesh cp1 config show >"$work/cp1/etc/hamesh/new.toml"
    cat >>"$work/cp1/etc/hamesh/new.toml" <<END

[vip.ingress]
interface = "auto"
vrid = 101
addresses = ["$ingress_vip/24"]
track = [{ check = { http = { path = "/healthz" }, port = 80, interval = "1s", fall = 2 } }]
END
    image_hamesh cp1 config apply /etc/hamesh/new.toml >"$work/apply.log"
    wait_until_healthy
    expect_ingress
}

# expect_service_warnings COUNT
expect_service_warnings() {
    wait_for status_is cp1 "[.problems[] | select(.code == \"host_setting\" and .severity == \"warning\") | .node] | unique | length == $1"
}

service_on_vip_is_reported() {
    local standby
    step "a LoadBalancer Service on a VIP is reported by every node, until it is deleted"
    expect_service_warnings 0
    kubectl expose service node-port --name conflict --type LoadBalancer --port 8080 --target-port 80 >/dev/null
    kubectl patch service conflict --subresource status --type merge \
        --patch "{\"status\": {\"loadBalancer\": {\"ingress\": [{\"ip\": \"$ingress_vip\"}]}}}" >/dev/null
    expect_service_warnings 3

    # The conflict that the warning describes.
    standby=$(others "$(holder_of ingress)" | sed -n 1p)
    wait_for curl -fsS --max-time 2 "http://$ingress_vip:8080"
    if on "$standby" curl -fs --max-time 2 "http://$ingress_vip:8080"; then fail "$standby has reached the Service"; fi

    kubectl delete service conflict >/dev/null
    expect_service_warnings 0
}

has_new_container() { [[ $(container_of "$1" hamesh) =~ ^[0-9a-f]+ && ${BASH_REMATCH[0]} != "$2" ]]; }

restarted_container_keeps_its_identity() {
    local machine container identities='[.cluster.id, (.nodes[] | .name, .id)]' before
    step "the containers are killed one by one, and restart without joining again"
    before=$(on cp1 hamesh status --json | jq -c "$identities")

    for machine in "${members[@]}"; do
        container=$(container_of "$machine" hamesh)
        on "$machine" ctr -n k8s.io tasks kill --signal KILL "${container% *}"
        wait_for has_new_container "$machine" "${container% *}"
        wait_until_healthy
        status_is "$machine" "$identities == $before"
    done
}

vip_leaves_stopped_api_server() {
    local holder
    holder=$(holder_of main)
    step "the API server of the holder $holder stops"
    on "$holder" mv $manifests/kube-apiserver.yaml /etc/kubernetes
    expect_moved main "$holder"
    expect_api_write "after-stop-$SECONDS"

    on "$holder" mv /etc/kubernetes/kube-apiserver.yaml $manifests
    wait_until_healthy
}

vip_leaves_frozen_ingress() {
    local holder container
    holder=$(holder_of ingress)
    step "the ingress of the holder $holder hangs"
    container=$(container_of "$holder" ingress)
    on "$holder" ctr -n k8s.io tasks kill --signal STOP "${container% *}"
    expect_moved ingress "$holder"
    wait_for curl -fsS --max-time 2 "http://$ingress_vip"

    on "$holder" ctr -n k8s.io tasks kill --signal CONT "${container% *}"
    wait_until_healthy
    expect_ingress
}

# expect_service_without MACHINE: also removes it from the members.
expect_service_without() {
    expect_moved main "$1"
    expect_moved ingress "$1"
    mapfile -t members < <(others "$1")
    expect_api_write "without-$1-$SECONDS"
    expect_ingress
}

# vips_leave_disconnected_node MACHINE
vips_leave_disconnected_node() {
    step "$1 holds both VIPs, and loses its cable"
    on "$1" hamesh vip move main --to "$1" >/dev/null
    on "$1" hamesh vip move ingress --to "$1" >/dev/null
    pull_cable "$1"
    expect_service_without "$1"

    plug_cable "$1"
    members+=("$1")
    wait_until_healthy
}

# The first node has created both clusters, and nothing may depend on it.
replace_first_node() {
    local etcd_member
    step "cp1 is destroyed and removed"
    destroy cp1
    expect_service_without cp1

    image_hamesh "${members[0]}" node remove cp1 >/dev/null
    kubectl delete node cp1 >/dev/null

    # etcd can stall for seconds while it disconnects a dead member. The VIP may then move, which breaks a pending request.
    etcd_member=$(etcd_control "${members[0]}" member list | awk -F ', ' '$3 == "cp1" { print $1 }')
    etcd_control "${members[0]}" member remove "$etcd_member" >/dev/null
    wait_for has_etcd_leader

    join_with_token_file cp4
    wait_until_healthy
}

add_client_certificate() {
    local machine files=$work/cp1/etc/hamesh
    step "the check of the API gets a client certificate"
    logged cp1 openssl req -x509 -newkey rsa:2048 -noenc -days 3650 -subj /CN=hamesh \
        -CA /etc/kubernetes/pki/ca.crt -CAkey /etc/kubernetes/pki/ca.key \
        -addext basicConstraints=CA:FALSE -addext extendedKeyUsage=clientAuth \
        -keyout /etc/hamesh/api.key -out /etc/hamesh/api.crt
    image_hamesh cp1 config show |
        sed 's|path = "/readyz"|&, certificate = "api.crt", key = "api.key"|' >"$files/new.toml"

    for machine in $(others cp1); do
        cp "$files"/{api.crt,api.key,new.toml} "$work/$machine/etc/hamesh"
        image_hamesh "$machine" config allow /etc/hamesh/new.toml >/dev/null
    done
    image_hamesh cp1 config apply /etc/hamesh/new.toml >"$work/apply.log"

    credentials=(--cert "$files/api.crt" --key "$files/api.key")
    wait_until_healthy
}

# Comes last, because kubeadm's joins need anonymous access.
vip_follows_api_without_anonymous_access() {
    local machine
    step "the API servers refuse anonymous requests"
    for machine in "${members[@]}"; do
        sed 's/^\( *\)- kube-apiserver$/&\n\1- --anonymous-auth=false/' \
            "$work/$machine$manifests/kube-apiserver.yaml" >"$work/$machine/etc/kubernetes/kube-apiserver.yaml"
        on "$machine" mv /etc/kubernetes/kube-apiserver.yaml $manifests
    done

    for machine in "${members[@]}"; do
        wait_for responds_with 401 curl -sk --max-time 2 -o /dev/null -w '%{http_code}' "https://$(address_of "$machine"):6443/readyz"
    done
    wait_until_healthy
    vip_leaves_stopped_api_server
}

report_failure() {
    local machine
    for machine in "${members[@]}"; do
        echo "== hamesh status on $machine"
        on "$machine" hamesh status || true
    done

    if [ -n "$HAMESH_TEST_HOLD" ]; then
        echo "the machines keep running; the files are in $work"
        sleep infinity
    fi
}

main() {
    trap 'report_failure >&2' EXIT
    create_lan
    create_first_node
    join_with_token_file cp2
    join_with_variable cp3
    wait_until_healthy
    status_is_available_through_kubectl

    add_ingress
    service_on_vip_is_reported
    restarted_container_keeps_its_identity
    vip_leaves_stopped_api_server
    add_client_certificate
    vip_leaves_frozen_ingress
    vips_leave_disconnected_node cp3
    replace_first_node
    vips_leave_disconnected_node cp2
    vip_follows_api_without_anonymous_access
    trap - EXIT
}
