#!/usr/bin/env bash
# snow 0.10.0: the feature `use-aes-gcm` does not compile without `use-chacha20poly1305`, although
# the crate's own check asks only for one cipher. The AES code relies on a trait that is imported
# with the other cipher.
#
# Output seen:
#   use-aes-gcm: error[E0599]: the function or associated item `new` exists for struct `AesGcm
#   use-aes-gcm,snow/use-chacha20poly1305: compiles
set -euo pipefail
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
cargo init -q --lib --vcs none --name finding
cargo add -q snow@=0.10.0 --no-default-features --features use-curve25519,use-blake2,use-getrandom

outcome() {
    cargo check -q --features "snow/$1" 2>errors && echo compiles || grep -m1 -o '^error[^<]*' errors
}
alone=$(outcome use-aes-gcm)
both=$(outcome use-aes-gcm,snow/use-chacha20poly1305)
printf '%s\n' "use-aes-gcm: $alone" "use-aes-gcm,snow/use-chacha20poly1305: $both"
[[ $alone == 'error[E0599]'*AesGcm && $both == compiles ]]
