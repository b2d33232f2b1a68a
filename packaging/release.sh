#!/usr/bin/env bash
# Builds and tests a release in target/artifacts. Requires root, rustup and micromamba on Debian 12, x86-64.
#
# Usage: packaging/release.sh [STEP...]
#
# Without arguments, it runs these steps in order:
#   tools         install the programs that the other steps need
#   lint          check licenses, workflows, scripts and the chart, and list the crates' files
#   advisories    check the dependencies for known vulnerabilities, which needs a network
#   crates        build every crate from its package
#   instrument    build a binary that records a profile
#   train         run a workload on it; QUORATE_BENCH names an existing `bench` binary
#   build         build the static binary and the client library with that profile
#   build-arm64   cross-compile them for ARM64, without a profile
#   package       write the archives, Debian packages, images, chart, SBOMs and checksums
#   test-install  install and run those for x86-64
#   test-system   run the system tests of .ci/run on the packaged binary and library
#   test-full     run .ci/full on them, or the parts of it in QUORATE_FULL_PARTS
#
# Other steps:
#   version=X.Y.Z  set the version in the sources
#   unguided       build target/stages/unguided/quorate without a profile, for `bench builds`
set -euo pipefail
umask 022
cd "$(dirname "$0")/.."

target=$(realpath -m "${CARGO_TARGET_DIR:-target}")
stages=$target/stages
profiles=$stages/profiles
artifacts=$target/artifacts
version=$(sed -n 's/^version = "\(.*\)"/\1/p' Cargo.toml)
prefix=$stages/quorate-$version-x86_64-linux
arm64_prefix=$stages/quorate-$version-aarch64-linux
tools=${QUORATE_CLOUD_TOOLS:-$HOME/.cache/quorate/cloud-tools}
PATH=$PATH:$tools/conda/bin:$tools/lint/bin
shipped=(--package quorate --package quorate-libsqlite3 --package quorate-loader --package quorate-local)

fail() { echo "release.sh: $*" >&2 && exit 1; }
recreate() { rm -rf "$@" && mkdir -p "$@"; }

step_tools() {
    tests/install-prerequisites.sh
    apt-get update -qq
    DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends \
        podman runc netavark aardvark-dns catatonit iptables ca-certificates tzdata curl python3-yaml
    # The format of a raw profile changes with the version of LLVM.
    rustup component add llvm-tools
}

step_lint() {
    cargo deny --locked check bans licenses sources
    cargo package --workspace --locked --allow-dirty --quiet --list >/dev/null
    actionlint .github/workflows/*.yml
    shellcheck .ci/{full,check-macos,clippy-wrapper} tests/{upgrade,install/run,kubernetes/{cluster,run}}.sh packaging/*.sh \
        packaging/debian/{build.sh,postinst,postrm,prerm} tests/tests/real/postgres/clients/*.sh
    helm lint --quiet --strict packaging/helm/quorate --values tests/install/values.yaml
    "$tools/python-lint/bin/ruff" check --quiet --no-cache tests/src/bench/wide tests/tests/real/library/batches.py \
        tests/tests/real/postgres/clients
    biome lint --error-on-warnings tests/tests/real/postgres/clients/*.mjs \
        server/service/console/{chooser,dialog,undo}.js tests/tests/view/console-*.mjs
    "$tools/typescript/node_modules/.bin/tsc" --project server/service/console/jsconfig.json
    "$tools/python-lint/bin/mypy" --strict --cache-dir /dev/null tests/src/bench/wide
}

step_advisories() { cargo deny --locked check advisories; }

step_crates() {
    # Cargo takes a package to be immutable, so it would reuse what an earlier run has unpacked and built.
    rm -rf "${CARGO_HOME:-$HOME/.cargo}"/registry/src/-*/quorate*-"$version"
    cargo clean --quiet --locked --workspace --profile dev
    CARGO_PROFILE_DEV_DEBUG=false cargo package --workspace --locked
}

# compile STAGE SQLITE_CFLAGS [CARGO_FLAG...]
compile() {
    recreate "$stages/$1"
    # Cargo does not see the flags that the wrapper adds.
    cargo clean --quiet --locked --profile dist --workspace
    QUORATE_STAGE=$1 QUORATE_SQLITE_CFLAGS=$2 QUORATE_PROFILES=$profiles \
        RUSTC_WORKSPACE_WRAPPER=$PWD/packaging/rustc-wrapper.sh \
        cargo build --locked --profile dist "${shipped[@]}" "${@:3}"
    cp "$target/dist/quorate" "$stages/$1"
}

step_unguided() { compile unguided "" --bins; }

step_instrument() {
    compile instrumented "-fprofile-generate=$profiles -fprofile-update=atomic" --bins
}

step_train() {
    if [ -z "${QUORATE_BENCH:-}" ]; then
        cargo build --locked --release --package quorate-tests --features bench --bin bench
    fi
    recreate "$profiles"
    QUORATE_BIN=$stages/instrumented/quorate "${QUORATE_BENCH:-$target/release/bench}" train
    # A function that the workload never calls should be optimized as usual, and not for size. That
    # is the purpose of --sparse, and of -fprofile-partial-training below.
    "$(rustc --print target-libdir)/../bin/llvm-profdata" merge --sparse \
        -o "$profiles/merged.profdata" "$profiles"/*.profraw
}

step_build() {
    compile guided "-fprofile-use=$profiles -fprofile-partial-training -fprofile-correction"
    cp "$target"/dist/libquorate_{sqlite3,loader,local}.so "$stages/guided"
    # Both compilers silently ignore a profile that does not match. With one, they find hot code.
    local symbol
    for symbol in quorate_service::hrana quorate_node:: sqlite3VdbeExec; do
        objdump --syms --demangle --section .text.hot "$stages/guided/quorate" |
            grep "$symbol" >/dev/null || fail "the profile did not apply to $symbol"
    done
}

# install_build PREFIX DIRECTORY ARCHITECTURE
install_build() {
    local strip=(--strip --strip-program "$3-linux-gnu-strip")
    recreate "$1"
    install -D "${strip[@]}" "$2/quorate" "$1/bin/quorate"
    install -Dm 644 "${strip[@]}" "$2/libquorate_sqlite3.so" "$1/lib/quorate/libsqlite3.so.0"
    install -m 644 "${strip[@]}" "$2/libquorate_"{loader,local}.so "$1/lib/quorate"
    mkdir "$1/lib/quorate/bin"
    ln -s ../../../bin/quorate "$1/lib/quorate/bin/sqlite3"
    install -Dm 644 -t "$1/lib/systemd/system" packaging/quorate.service
    install -Dm 644 -t "$1/share/doc/quorate" LICENSE-{APACHE,MIT}
}

step_build-arm64() {
    rustup target add aarch64-unknown-linux-gnu
    dpkg --add-architecture arm64
    apt-get update -qq
    DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends \
        gcc-aarch64-linux-gnu libc6-dev-arm64-cross qemu-user libsqlite3-0:arm64
    CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_LINKER=aarch64-linux-gnu-gcc \
        QUORATE_STAGE=arm64 RUSTC_WORKSPACE_WRAPPER=$PWD/packaging/rustc-wrapper.sh \
        cargo build --locked --profile dist "${shipped[@]}" --target aarch64-unknown-linux-gnu \
        --target-dir "$target/arm64"
    install_build "$arm64_prefix" "$target/arm64/aarch64-unknown-linux-gnu/dist" aarch64
}

# package_build PREFIX ARCHITECTURE DEBIAN_ARCHITECTURE
package_build() {
    local name=${1##*/} image=$stages/image
    packaging/sbom.py "$artifacts/$name.cdx.json" "$1/share/doc/quorate/NOTICES" "${shipped[@]}" \
        --target "$2-unknown-linux-gnu"
    tar -czf "$artifacts/$name.tar.gz" --owner 0 --group 0 -C "$stages" "$name"
    packaging/debian/build.sh "$1" "$artifacts" "$3" "$prefix/bin/quorate"

    recreate "$image"
    mkdir -p "$image"/root/{etc/ssl/certs,usr/share} "$image/volume"
    install -dm 1777 "$image"/root/{tmp,var/tmp}
    cp -r "$1"/{bin,share} "$image/root/usr"
    cp -a /usr/share/zoneinfo "$image/root/usr/share"
    cp --parents /usr/share/doc/ca-certificates/copyright "$image/root"
    # The bundle in /etc would include the private authorities of the build machine.
    awk 1 /usr/share/ca-certificates/mozilla/*.crt >"$image/root/etc/ssl/certs/ca-certificates.crt"
    echo 'quorate:x:10001:10001::/var/lib/quorate:' >"$image/root/etc/passwd"
    echo 'quorate:x:10001:' >"$image/root/etc/group"
    # The OCI format has no health check.
    podman build --quiet --format docker --layers=false --network none --file packaging/Dockerfile \
        --platform "linux/$3" --label "org.opencontainers.image.version=$version" \
        --tag "quorate:$version" --tag quorate "$image"
    podman save --quiet --output "$artifacts/$name.image.tar" "localhost/quorate:"{"$version",latest}
}

step_package() {
    recreate "$artifacts"
    install_build "$prefix" "$stages/guided" x86_64
    [ "$("$prefix/bin/quorate" --version | awk 'NR == 1 { print $2 }')" = "$version" ] ||
        fail "the binary is not version $version; build it again"
    package_build "$arm64_prefix" aarch64 arm64
    package_build "$prefix" x86_64 amd64
    helm package packaging/helm/quorate --destination "$artifacts"
    (cd "$artifacts" && sha256sum quorate* | tee SHA256SUMS)
}

step_test-install() { tests/install/run.sh "$artifacts"; }

step_test-system() {
    # The skipped tests inject faults with LD_PRELOAD, which a static binary ignores.
    QUORATE_BIN=$prefix/bin/quorate tests/system.sh --quick \
        --skip={lost_writes::,continuous_backup::clocks::} \
        --skip=gray_failures::{{owner,coordinator}_with_a_slow_disk,owner_whose_{copies,reads}}
}

step_test-full() {
    local parts
    read -ra parts <<<"${QUORATE_FULL_PARTS:-}"
    QUORATE_BIN=$prefix/bin/quorate QUORATE_ARM64_BIN=$arm64_prefix/bin/quorate .ci/full "${parts[@]}"
}

set_version() {
    sed -Ei "/^(version|quorate-.*path)/ s/(version = \"=?)[^\"]+/\1$1/" Cargo.toml
    sed -Ei "s/^(version|appVersion): .*/\1: $1/" packaging/helm/quorate/Chart.yaml
    git ls-files '*/openapi.yaml' | xargs sed -i "s/^  version: .*/  version: $1/"
    cargo update --quiet --workspace
    cargo update --quiet --workspace --manifest-path io/fuzz/Cargo.toml
}

if [ $# -eq 0 ]; then
    set -- tools lint advisories crates instrument train build{,-arm64} package test-{install,system,full}
fi
if [[ $# -eq 1 && $1 = version=* ]]; then
    set_version "${1#*=}"
    exit
fi
for step; do
    if ! declare -F "step_$step" >/dev/null; then
        sed -n '2,/^set/ s/^# \?//p' packaging/release.sh >&2
        exit 2
    fi
done
for step; do
    printf '\n== %s (%s s)\n' "$step" "$SECONDS"
    "step_$step"
done
