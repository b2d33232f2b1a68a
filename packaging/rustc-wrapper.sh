#!/usr/bin/env bash
# The RUSTC_WORKSPACE_WRAPPER of release.sh. Unlike RUSTFLAGS, it leaves the dependencies alone, so
# one build of them serves every stage, and both the static binary and the shared objects.
set -euo pipefail
[[ ${CARGO_CRATE_NAME:-} = quorate* ]] || exec "$@"

case $QUORATE_STAGE in
    instrumented) set -- "$@" "-Cprofile-generate=$QUORATE_PROFILES" ;;
    guided) set -- "$@" "-Cprofile-use=$QUORATE_PROFILES/merged.profdata" ;;
esac
if [ -n "${CARGO_BIN_NAME:-}" ]; then
    set -- "$@" -Ctarget-feature=+crt-static -Clink-arg=-Wl,-z,keep-text-section-prefix
    if [ "$QUORATE_STAGE" = instrumented ]; then
        # The counters are placed before link time, so the linker only has to generate code.
        set -- "${@/#lto=fat/linker-plugin-lto}" -Clink-arg=-Wl,--lto-O0,--lto-CGO1 -Clink-arg=-lgcov
    fi
fi
exec "$@"
