#!/usr/bin/env bash
# Installs the servers that the discovery tests run against: moto (EC2), Kubernetes with etcd,
# CoreDNS and Helm, Docker Compose and dnsmasq. Skips packages that are already installed.
#
# Needs python3 and micromamba. If dnsmasq is not installed, it also needs apt-get and root.
# The tests look in the same directory: $QUORATE_CLOUD_TOOLS, or ~/.cache/quorate/cloud-tools.
set -euo pipefail

directory=${QUORATE_CLOUD_TOOLS:-$HOME/.cache/quorate/cloud-tools}
# The `server` extra would add the dependencies of every AWS service; EC2 needs only Flask.
python_packages=('moto[ec2]==5.2.7' 'flask==3.1.2' 'flask-cors==6.0.1'
    'openapi-spec-validator==0.9.0' 'pyjwt[crypto]==2.15.1' 'websocket-client==1.9.2'
    'httpx==0.29.0' 'httpx-sse==0.4.3')
conda_packages=(kubernetes-server=1.34.3 kubernetes-client=1.34.3 kubernetes-helm=4.2.0
    etcd=3.4.16 coredns=1.8.4 docker-compose=5.5.1)

# is_installed ENVIRONMENT PACKAGE...
is_installed() { [ "$(cat "$directory/$1/.installed" 2>/dev/null)" = "${*:2}" ]; }

mkdir -p "$directory"

if ! PATH=$PATH:/usr/sbin command -v dnsmasq >/dev/null; then
    apt-get update -qq
    DEBIAN_FRONTEND=noninteractive apt-get install -qq --no-install-recommends dnsmasq-base
fi

if ! is_installed python "${python_packages[@]}"; then
    python3 -m venv --clear "$directory/python"
    "$directory/python/bin/pip" install --quiet --no-compile --disable-pip-version-check \
        "${python_packages[@]}"
    echo "${python_packages[*]}" >"$directory/python/.installed"
fi

# Hypothesis is pinned too, because its version decides which requests a seed generates.
api_packages=(schemathesis==4.32.5 hypothesis==6.179.0)
if ! is_installed schemathesis "${api_packages[@]}"; then
    python3 -m venv --clear "$directory/schemathesis"
    "$directory/schemathesis/bin/pip" install --quiet --no-compile --disable-pip-version-check \
        "${api_packages[@]}"
    echo "${api_packages[*]}" >"$directory/schemathesis/.installed"
fi

if ! is_installed conda "${conda_packages[@]}"; then
    if ! command -v micromamba >/dev/null; then
        echo "micromamba is required to install Kubernetes; see https://mamba.readthedocs.io" >&2
        exit 1
    fi
    rm -rf "$directory/conda"
    micromamba create --quiet --yes --prefix "$directory/conda" --channel conda-forge \
        "${conda_packages[@]}"
    echo "${conda_packages[*]}" >"$directory/conda/.installed"
fi

if ! is_installed prometheus prometheus=2.34.0; then
    rm -rf "$directory/prometheus"
    micromamba create --quiet --yes --prefix "$directory/prometheus" --channel conda-forge \
        prometheus=2.34.0
    echo prometheus=2.34.0 >"$directory/prometheus/.installed"
fi

# An S3 server for the backup tests.
if ! is_installed seaweedfs seaweedfs=4.18; then
    rm -rf "$directory/seaweedfs"
    micromamba create --quiet --yes --prefix "$directory/seaweedfs" --channel conda-forge \
        seaweedfs=4.18
    echo seaweedfs=4.18 >"$directory/seaweedfs/.installed"
fi

# An S3 server that does not answer range requests properly.
if ! is_installed rclone rclone=1.73.3; then
    rm -rf "$directory/rclone"
    micromamba create --quiet --yes --prefix "$directory/rclone" --channel conda-forge \
        rclone=1.73.3
    echo rclone=1.73.3 >"$directory/rclone/.installed"
fi

# For `packaging/release.sh lint`.
linters=(actionlint=1.7.12 biome=2.4.10 cargo-deny=0.19.0 shellcheck=0.11.0)
if ! is_installed lint "${linters[@]}"; then
    rm -rf "$directory/lint"
    micromamba create --quiet --yes --prefix "$directory/lint" --channel conda-forge "${linters[@]}"
    echo "${linters[*]}" >"$directory/lint/.installed"
fi

python_linters=(ruff==0.17.9 mypy==2.5.0)
if ! is_installed python-lint "${python_linters[@]}"; then
    python3 -m venv --clear "$directory/python-lint"
    "$directory/python-lint/bin/pip" install --quiet --no-compile --disable-pip-version-check \
        "${python_linters[@]}"
    echo "${python_linters[*]}" >"$directory/python-lint/.installed"
fi

if ! is_installed typescript typescript@7.1.2; then
    rm -rf "$directory/typescript"
    npm install --silent --no-audit --prefix "$directory/typescript" typescript@7.1.2
    echo typescript@7.1.2 >"$directory/typescript/.installed"
fi
