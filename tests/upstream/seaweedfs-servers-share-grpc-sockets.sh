#!/usr/bin/env bash
# SeaweedFS 4.18 (conda-forge): the parts of `weed server` reach each other through Unix sockets
# whose paths, /tmp/seaweedfs-PART-grpc-PORT.sock, depend on neither -ip, -dir nor TMPDIR. A second
# server with the same ports on another address starts without an error and replaces the sockets of
# the first, which is still running. Needs micromamba, and root for private namespaces.
#
# Output seen:
#   master: replaced
#   volume: replaced
#   filer: replaced
set -euo pipefail
work=$(mktemp -d -p /var/tmp)
trap 'rm -rf "$work"' EXIT
micromamba create --quiet --yes --prefix "$work/env" --channel conda-forge seaweedfs=4.18 >/dev/null
cd "$work"
unshare --mount --net bash -euo pipefail <<'BASH'
mount -t tmpfs tmpfs /tmp
ip link set lo up
pids=()
trap 'disown -a; kill -9 "${pids[@]}"' EXIT

start() {
    mkdir "$1"
    TMPDIR=$PWD/$1 env/bin/weed server -dir="$1" -ip="$1" -ip.bind="$1" -filer \
        -master.telemetry=false -volume.minFreeSpace=0 </dev/null >"$1.log" 2>&1 &
    pids+=($!)
    timeout 180 sh -c 'until [ "$(grep -c "listening on Unix socket" "$0")" = 3 ]; do sleep 1; done' "$1.log"
}

declare -A before
start 127.0.0.2
for part in master volume filer; do
    before[$part]=$(stat -c %i /tmp/seaweedfs-$part-grpc-*.sock)
done
start 127.0.0.3
for pid in "${pids[@]}"; do kill -0 "$pid"; done
for part in master volume filer; do
    after=$(stat -c %i /tmp/seaweedfs-$part-grpc-*.sock)
    [ "$after" -ne "${before[$part]}" ]
    echo "$part: replaced"
done
BASH
