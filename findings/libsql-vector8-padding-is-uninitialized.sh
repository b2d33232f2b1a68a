#!/usr/bin/env bash
# npm libsql 0.5.29: vector8() does not set the padding after its elements, so equal vectors give
# different BLOBs. Quorate writes zeros.
#
# Output seen:
#   equal vectors, different BLOBs
set -euo pipefail
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
npm install --silent --no-audit --prefix . libsql@0.5.29
node - <<'SCRIPT'
const db = new (require("libsql"))(":memory:");
const hex = (text) => db.prepare("SELECT hex(vector8(?)) AS v").get(text).v;
const seen = new Set();
for (let i = 0; i < 100; i++) {
    hex(`[0,100,${i},${i}]`);
    seen.add(hex("[1,2]"));
}
if (seen.size === 1) process.exit(1);
console.log("equal vectors, different BLOBs");
SCRIPT
