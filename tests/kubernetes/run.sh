#!/usr/bin/env bash
# Runs the commands of docs/operations/kubernetes.md as they are written, on a real kubelet.
# QUORATE_BIN names the binary; the default is a build of the source. See cluster.sh for the requirements.
set -euo pipefail
repo=$(realpath "$(dirname "$0")/../..")
if [ -z "${CLUSTER_DIR:-}" ]; then
    if [ -z "${QUORATE_BIN:-}" ]; then
        (cd "$repo" && cargo build --locked --workspace --bins)
        QUORATE_BIN=${CARGO_TARGET_DIR:-$repo/target}/debug/quorate
    fi
    QUORATE_BIN=$(realpath "$QUORATE_BIN") exec "$repo/tests/kubernetes/cluster.sh" "$(realpath "$0")" "$@"
fi

report() {
    kubectl get pods,pvc
    for pod in $(kubectl get pods --output name); do kubectl logs --prefix --tail 15 "$pod" || true; done
    kubectl exec db-0 -- quorate status
}
trap '[ $? = 0 ] || report' EXIT

# Runs a block of commands on the page. Usage: page HEADING [NUMBER]
page() {
    local script
    script=$(awk -v heading="$1" -v number="${2:-1}" '
        /^#+ / && !is_code { sub(/^#+ /, ""); is_section = $0 == heading }
        /^```/ { is_code = !is_code; count += is_section && is_code; next }
        is_section && is_code && count == number' "$repo/docs/operations/kubernetes.md")
    printf '\n-- %s (%s s)\n' "$*" "$SECONDS"
    bash -euo pipefail -c "${script:?the page has no such block}"
}

on() { kubectl exec --stdin "$1" -- quorate "${@:2}" </dev/null; }

# prints TEXT COMMAND...
prints() {
    local output
    output=$("${@:2}" 2>&1) || true
    [[ $output = *"$1"* ]] || { echo "expected '$1' from ${*:2}: $output" >&2 && return 1; }
}

# Whether the cluster has this many servers, all of them ready, and no problem.
is_healthy() {
    local status
    status=$(on db-0 status) && echo "$status" &&
        [[ $(grep -c ONLINE <<<"$status") = "$1" && $status != *$'\n! '* ]] &&
        [ "$(kubectl get statefulset db --output 'jsonpath={.status.readyReplicas}')" = "$1" ]
}

start_load() {
    rm -f stop
    python3 "$repo/tests/kubernetes/load.py" "$@" &
    load=$!
}

# Fails if one of its requests has.
finish_load() { touch stop && wait "$load"; }

rows() { on "$1" sql demo "SELECT format('<%d>', count(*)) FROM load" | grep -o '<[0-9][0-9]*>'; }

# certificate NAME OPENSSL_FLAG...
certificate() {
    openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 365 -subj "/CN=$1" \
        -keyout "$1.key" -out "$1.crt" "${@:2}" 2>/dev/null
}

service_certificate() {
    certificate db -CA ca.crt -CAkey ca.key -addext basicConstraints=critical,CA:FALSE \
        -addext subjectAltName=DNS:db,DNS:db.default.svc
}

# Lets the workstation reach the Service by its name.
publish_service() {
    echo "$(kubectl get service db --output 'jsonpath={.spec.clusterIP}') db" >>hosts
}

prepare_workstation() {
    # Like the released image, but with the libraries that a build of the source needs.
    install -Ds "$QUORATE_BIN" image/usr/bin/quorate
    { ldd "$QUORATE_BIN" | grep -o '/[^ ]*' || true; } | xargs -r cp --parents --dereference -t image
    install -Dm 644 -t image/etc/ssl/certs /etc/ssl/certs/ca-certificates.crt
    load_image "localhost/quorate:$("$QUORATE_BIN" --version | awk 'NR == 1 { print $2 }')" image quorate
    export REGISTRY=localhost
    ln -s "$repo/packaging" .
    echo '127.0.0.1 localhost' >hosts
    mount --bind hosts /etc/hosts
    age-keygen -o backup.key 2>/dev/null
    certificate ca -addext keyUsage=critical,keyCertSign
    service_certificate

    printf 'AWS_%s\n' ACCESS_KEY_ID=key SECRET_ACCESS_KEY=secret REGION=us-east-1 \
        "ENDPOINT_URL=http://$NODE_IP:8333" >s3.env
    mkdir store
    # SeaweedFS keeps sockets in /tmp.
    # shellcheck disable=SC2016,SC2046
    daemon store unshare --mount env $(cat s3.env) sh -c 'mount --bind store /tmp && exec "$0" "$@"' \
        "$QUORATE_CLOUD_TOOLS/seaweedfs/bin/weed" server -dir=store -ip="$NODE_IP" -master.telemetry=false \
        -master.volumeSizeLimitMB=64 -volume.max=50 -volume.minFreeSpace=0 -s3 -s3.port.iceberg=0
    eventually curl -fsS --request POST "http://$NODE_IP:8888/buckets/backups/"
}

test_installation() {
    page Installation 2
    publish_service
    eventually prints demo "$QUORATE_BIN" db list --url quorate://db --tls-ca db-ca.crt --token-file admin.token
    page TLS
    local address
    for address in quorate://db https://db:2480; do
        eventually prints demo "$QUORATE_BIN" db list --url $address --tls-ca ca.crt --token-file admin.token
    done
}

# The only node changes its zone, so that each pod that is created again gets another one.
test_zones() {
    local number
    for number in 0 1 2; do
        kubectl label node node --overwrite topology.kubernetes.io/zone=zone-$number
        kubectl delete pod db-$number
        eventually prints "zone zone-$number" on db-0 status
        eventually kubectl wait --for condition=Ready pod/db-$number --timeout 1s
    done
    eventually is_healthy 3
}

serves_certificate() {
    local address
    address=$(kubectl get pod "$1" --output 'jsonpath={.status.podIP}')
    openssl s_client -connect "$address:2480" </dev/null | openssl x509 | cmp - db.crt
}

test_changes_under_load() {
    start_load demo
    page 'Backup and restore'
    test_zones
    page 'Changing the password'
    [ "$(kubectl get secret db --output 'jsonpath={.data.password}' | base64 -d | wc -l)" = 1 ]
    service_certificate
    page TLS 2
    for pod in db-{0,1,2}; do eventually serves_certificate "$pod"; done
    finish_load
    eventually is_healthy 3
}

copies_on() { on db-0 server list --json | python3 -c "
import json, sys
print(*(it['copies'] for it in json.load(sys.stdin) if it['name'] == '$1'))"; }

has_more_than_demo() { [ "$(copies_on "$1")" -gt 1 ]; }

test_scaling() {
    page Scaling
    for copies in 1 2; do
        for number in 1 2 3 4; do on db-0 db create "d$copies$number" --copies $copies; done
    done
    eventually has_more_than_demo db-3
    start_load demo d{1,2}{1,2,3,4}
    # The drain outlasts a restart of the pod.
    on db-0 server drain db-3
    kubectl delete pod db-3
    eventually kubectl wait --for condition=Ready pod/db-3 --timeout 1s
    prints drained on db-0 status
    page Scaling 2
    finish_load
    for name in d{1,2}{1,2,3,4}; do on db-0 db drop "$name" --yes; done
    eventually is_healthy 3
}

test_unusable_volume() {
    local before volume advice command
    before=$(rows db-0)
    volume=$(kubectl get pvc data-db-2 --output 'jsonpath={.spec.volumeName}')
    echo garbage >"volumes/$volume/data/FORMAT"
    kubectl delete pod db-2
    eventually prints 'rejoin as a new server' kubectl logs db-2
    eventually prints CrashLoopBackOff kubectl get pod db-2
    advice=$(kubectl logs db-2 | grep -o 'rejoin as a new server.*')
    # shellcheck disable=SC2016
    while read -r command; do bash -exc "$command" </dev/null; done < <(grep -o '`[^`]*`' <<<"$advice" | tr -d '`')
    eventually is_healthy 3
    [ "$(rows db-2)" = "$before" ]
}

test_lost_quorum() {
    local before plan
    before=$(rows db-0)
    kubectl delete --wait=false pvc data-db-{1,2}
    kubectl delete --grace-period 1 pod db-{1,2}
    eventually prints 'quorate recover --unsafe' on db-0 status
    plan=$(page 'Lost quorum' 2>&1) && { echo "a recovery has needed no confirmation: $plan" >&2 && exit 1; }
    echo "$plan"
    FLAGS=$(sed -n 's/.*run the command again with: //p' <<<"$plan") page 'Lost quorum' 2
    eventually is_healthy 3
    [ "$(rows db-2)" = "$before" ]
}

test_restore() {
    local before
    on db-0 backups snapshot demo
    before=$(rows db-0)
    helm get values db --output yaml >values.yaml
    helm uninstall db --wait
    kubectl delete pvc --all
    page 'Backup and restore' 2
    eventually is_healthy 3
    [ "$(rows db-2)" = "$before" ]
}

prepare_workstation
for name in installation changes_under_load scaling unusable_volume restore lost_quorum; do "test_$name"; done
echo "Passed after $SECONDS s."
