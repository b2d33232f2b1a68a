#!/usr/bin/env bash
# kube-apiserver 1.34.3: --help says that --service-account-key-file takes RSA or ECDSA keys,
# private or public. An ECDSA private key in PKCS #8, as `openssl genpkey` writes it, is rejected,
# although the same file is accepted as the signing key. The same key in SEC 1 format works.
#
# Output seen:
#   pkcs8: data does not contain any valid RSA or ECDSA public keys
#   sec1: Serving securely
#
# Requires micromamba, openssl and root: the servers run in their own network namespace.
set -euo pipefail
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
micromamba create -qy -p "$work/env" -c conda-forge kubernetes-server=1.34.3 etcd=3.4.16
openssl genpkey -algorithm EC -pkeyopt ec_paramgen_curve:P-256 -out pkcs8
openssl ec -in pkcs8 -out sec1 2>/dev/null
env/bin/kube-apiserver --help | grep 'RSA or ECDSA private or public keys' >/dev/null

# Leaving the PID namespace stops the servers.
unshare --net --pid --fork bash -eu <<'SCRIPT'
ip link set lo up
env/bin/etcd 2>/dev/null &
expect() {
    env/bin/kube-apiserver --etcd-servers=http://127.0.0.1:2379 --cert-dir=certs --secure-port="$2" \
        --{bind,advertise}-address=127.0.0.1 --endpoint-reconciler-type=none \
        --service-account-issuer=test --service-account-signing-key-file=pkcs8 \
        --service-account-key-file="$1" >"$1.log" 2>&1 &
    for _ in {1..120}; do
        if grep -qs "$3" "$1.log"; then echo "$1: $3"; return; fi
        sleep 1
    done
    tail "$1.log"
    return 1
}
expect pkcs8 6443 'data does not contain any valid RSA or ECDSA public keys'
expect sec1 6444 'Serving securely'
SCRIPT
