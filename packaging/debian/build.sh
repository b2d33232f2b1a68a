#!/usr/bin/env bash
# Packs the installation in PREFIX as a Debian package, and prints its path.
# Usage: packaging/debian/build.sh PREFIX OUTPUT_DIRECTORY [ARCHITECTURE BINARY]
#
# For another architecture than this machine's, BINARY is the same release for this one.
set -euo pipefail
umask 022
repo=$(cd "$(dirname "$0")/../.." && pwd)
output=$2
architecture=${3:-$(dpkg --print-architecture)}
binary=${4:-$1/bin/quorate}

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
root=$work/root
put() { mkdir -p "$(dirname "$root/$1")" && cat >"$root/$1"; }

mkdir -p "$root"
cp -r "$1" "$root/usr"
rm -rf "$root/usr/lib/systemd"
install -Dt "$root/DEBIAN" "$repo"/packaging/debian/{postinst,prerm,postrm}
sed 's|/usr/local/bin/|/usr/bin/|' "$repo/packaging/quorate.service" |
    put lib/systemd/system/quorate.service
# Only systemd reads the settings, which may hold credentials.
install -Dm 600 -t "$root/etc" "$repo/packaging/debian/quorate.env"
echo /etc/quorate.env | put DEBIAN/conffiles
"$binary" completions bash | put usr/share/bash-completion/completions/quorate
"$binary" completions zsh | put usr/share/zsh/vendor-completions/_quorate
"$binary" completions fish | put usr/share/fish/vendor_completions.d/quorate.fish
cat "$repo"/LICENSE-{MIT,APACHE} | put usr/share/doc/quorate/copyright

version=$("$binary" --version | awk 'NR == 1 { print $2 }')
put DEBIAN/control <<CONTROL
Package: quorate
Version: $version
Architecture: $architecture
Maintainer: The Quorate developers
Section: database
Priority: optional
Depends: passwd
Recommends: ca-certificates, libsqlite3-0
Suggests: age
Description: self-forming, Raft-replicated SQLite cluster
 Quorate nodes discover each other, replicate SQLite databases and fail over
 automatically. Applications connect with libSQL drivers or plain HTTP.
CONTROL

mkdir -p "$output"
package=$output/quorate_${version}_$architecture.deb
dpkg-deb --root-owner-group -Zgzip -z6 --build "$root" "$package" >&2
echo "$package"
