#!/usr/bin/env bash
# Installs and runs the artifacts of a release: `packaging/release.sh test-install`. Requires root.
# Usage: tests/install/run.sh ARTIFACTS [debian|image|compose|chart]...
set -euo pipefail

# Every process, mount and network of the test ends with these namespaces.
if [ -z "${INSTALL_TEST_DIR:-}" ]; then
    directory=$(mktemp -dp /var/tmp)
    trap 'rm -rf "$directory"' EXIT
    # Podman complains that it cannot schedule health checks; the test runs one itself.
    INSTALL_TEST_DIR=$directory unshare --net --mount-proc --pid --kill-child \
        catatonit -- "$0" "$@" 2>&1 | grep --line-buffered -v 'systemd connection'
    exit
fi

artifacts=$(realpath "$1")
shift
repo=$(realpath "$(dirname "$0")/../..")
cd "$INSTALL_TEST_DIR"
ip link set lo up
mount -t tmpfs tmpfs /run
mount -t tmpfs tmpfs /dev/shm

export CONTAINERS_CONF=$PWD/containers.conf CONTAINERS_STORAGE_CONF=$PWD/storage.conf
cat >containers.conf <<CONF
[containers]
default_ulimits = ["nofile=4096:4096", "nproc=4096:4096"]
log_driver = "k8s-file"
[engine]
runtime = "runc"
cgroup_manager = "cgroupfs"
events_logger = "file"
[network]
network_backend = "netavark"
network_config_dir = "$PWD/networks"
CONF
cat >storage.conf <<CONF
[storage]
driver = "overlay"
graphroot = "$PWD/storage"
runroot = "/run/storage"
CONF

finish() {
    if [ "$1" -ne 0 ]; then podman ps --all --quiet | xargs -rn1 podman logs --names --tail 20; fi
    # Their control groups would outlive the namespaces.
    podman pod rm --all --force --time 0 >/dev/null
    podman rm --all --force --time 0 >/dev/null
}
trap 'finish $?' EXIT

eventually() {
    local deadline=$((SECONDS + 120)) output
    until output=$("$@" 2>&1); do
        if [ "$SECONDS" -gt "$deadline" ]; then echo "timed out: $*: $output" >&2 && exit 1; fi
        sleep 0.5
    done
}

# prints TEXT COMMAND...
prints() {
    local output
    output=$("${@:2}" 2>&1) || true
    [[ $output = *"$1"* ]] || { echo "expected '$1' from ${*:2}: $output" >&2 && return 1; }
}

# on CONTAINER ARGUMENT...
on() { podman exec "$1" quorate "${@:2}"; }

# await_rows COUNT CONTAINER...
await_rows() {
    local container
    for container in "${@:2}"; do
        eventually prints "<$1>" on "$container" sql demo "SELECT format('<%d>', count(*)) FROM t"
    done
}

# Writes a row, kills the first of three containers, writes another and starts it again.
survives_a_crash() {
    local container
    for container; do on "$container" status --wait 120 >/dev/null; done
    on "$1" db create demo
    eventually on "$1" sql demo 'CREATE TABLE IF NOT EXISTS t (id INTEGER PRIMARY KEY)' \
        'REPLACE INTO t VALUES (1)'
    await_rows 1 "$@"
    eventually on "$1" verify demo
    podman kill "$1"
    podman wait "$1"
    eventually on "$2" sql demo 'REPLACE INTO t VALUES (2)'
    podman start "$1"
    await_rows 2 "$@"
}

# Installs the package in an overlay of this machine's root.
test_debian() {
    mkdir root /run/{upper,work}
    mount -t overlay overlay -o lowerdir=/,upperdir=/run/upper,workdir=/run/work root
    mount --rbind /dev root/dev
    mount -t proc proc root/proc
    cp "$artifacts"/*_amd64.deb root/quorate.deb
    chroot root dpkg --install /quorate.deb
    # What systemd does for StateDirectory= and RuntimeDirectory=.
    chroot root install -do quorate /var/lib/quorate /run/quorate
    local quorate=(chroot --userspec quorate:quorate root
        env QUORATE_DATA=/var/lib/quorate /usr/bin/quorate)
    QUORATE_PASSWORD_FILE=/etc/quorate.password "${quorate[@]}" start \
        --local-reads "demo:$(chroot root id -g quorate)" --local-reads-dir /run/quorate &
    local node=$!
    "${quorate[@]}" status --wait 120
    "${quorate[@]}" db create demo
    "${quorate[@]}" sql demo "CREATE TABLE t AS SELECT 'stored' AS value"
    printf '%s\n' 'url = quorate://localhost/demo' 'local-reads = /run/quorate' \
        'token-file = /var/lib/quorate/admin.token' >root/demo.quorate
    eventually "${quorate[@]}" run -- /usr/bin/python3 -c "$(cat "$repo/tests/install/local_reads.py")"
    # The lookup of the numeric group has tried every source.
    if grep '\.so' "/proc/$node/maps"; then echo 'the node loaded a library' >&2 && exit 1; fi
    kill "$node"
    wait "$node"
    chroot root dpkg --purge quorate
    [[ ! -e root/usr/bin/quorate && ! -e root/usr/lib/quorate && ! -e root/etc/quorate.password ]]
    [ -d root/var/lib/quorate/shards ]
}

# What an image without a distribution can lack: time zones, a temporary directory and TLS roots.
test_image() {
    openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=localhost -keyout secrets/key \
        -addext basicConstraints=CA:FALSE -addext subjectAltName=DNS:localhost -out secrets/cert 2>/dev/null
    chown 10001 secrets/key
    podman run --detach --name single --volume "$PWD/secrets:/secrets:ro" --env TZ=Asia/Tokyo \
        --env=QUORATE_{PASSWORD_FILE=/secrets/password,TLS_CERT=/secrets/cert,TLS_KEY=/secrets/key} \
        localhost/quorate
    eventually podman healthcheck run single
    on single db create demo
    prints 09:00:00 on single sql demo "SELECT time(0, 'unixepoch', 'localtime')"
    echo 'CREATE TABLE t (id); INSERT INTO t VALUES (1);' >secrets/dump.sql
    on single restore demo /secrets/dump.sql --yes
    await_rows 1 single
    on single backup demo /tmp/demo.db
    # Without any roots, the verifier fails before it looks at the certificate.
    prints 'issued by a CA that is not trusted' \
        podman run --rm --network container:single --env QUORATE_URL=https://localhost:2480 \
        localhost/quorate status
    podman stop --time 60 single
    [ "$(podman wait single)" = 0 ]
}

test_compose() {
    local -x DOCKER_HOST=unix:///run/podman.sock QUORATE_BACKUP_TO=/backups
    podman system service --time 0 "$DOCKER_HOST" &
    cp "$repo/packaging/compose.yaml" .
    eventually docker-compose ps
    docker-compose --progress quiet up --detach
    survives_a_crash quorate-db{1,2,3}-1
    for port in 2480 2481 2482; do eventually curl -fsS --max-time 5 "http://127.0.0.1:$port/readyz"; done
    eventually prints demo on quorate-db1-1 backups list --from /backups
    docker-compose --progress quiet down
    docker-compose --progress quiet up --detach
    await_rows 2 quorate-db{1,2,3}-1
    docker-compose --progress quiet down --volumes
}

test_chart() {
    helm template db "$artifacts"/*.tgz --values "$repo/tests/install/values.yaml" |
        /usr/bin/python3 "$repo/tests/install/pods.py" >pods.yaml
    podman network create pods
    # An alias that the pods share takes the place of the headless Service.
    podman kube play --network pods:alias=db-peers.default.svc.cluster.local pods.yaml
    survives_a_crash db-{0,1,2}-quorate
    eventually prints demo on db-0-quorate backups list --from /backups
}

(cd "$artifacts" && sha256sum --check --quiet SHA256SUMS)
podman load --quiet --input "$artifacts"/*-x86_64-linux.image.tar
mkdir secrets
head -c 24 /dev/urandom | base64 | install -m 640 -g 10001 /dev/stdin secrets/password
if [ $# -eq 0 ]; then set -- debian image compose chart; fi
for name; do
    echo "-- $name"
    "test_$name"
done
echo "Passed: $*"
