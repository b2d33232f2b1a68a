#!/usr/bin/env bash
# Starts the cluster versions afresh after a format has changed without a gate, which is allowed only
# until the first release. See "Compatibility" in CONTRIBUTING.md. Requires root, Git and Python, and
# the programs of tests/install-prerequisites.sh.
#
# The versions move beyond those of the last commit, so that this build refuses what earlier builds
# have written. The schemas and fixtures are then recorded again. Running the script once more before
# the next commit keeps the numbers.
set -euo pipefail
cd "$(dirname "$0")/.."
gates=core/raft/src/version.rs
schemas=core/codec/schemas
# The fields and variants of the newest version, which the schemas of the one before it lack.
additions=(allowed_origins SetAllowedOrigins NotFinalized BadOrigin TooManyOrigins)

if compgen -G 'tests/fixtures/*/commit' >/dev/null; then
    echo "record-formats.sh: the formats have been released; nothing was changed. Add a gate instead." >&2
    exit 1
fi

# The number of the last gate in the source on standard input.
last_gate() { sed -En 's/^ *pub const \w+: Self = Self\(([0-9]+)\);/\1/p' | tail -n 1; }
first=$(($(git show "HEAD:$gates" | last_gate) + 1))
newest=$((first + 1))
if [ "$(last_gate <"$gates")" -ne "$newest" ]; then
    sed -Ei -e "s/(const FIRST: Self = Self)\([0-9]+\)/\1($first)/" \
        -e "s/(const ALLOWED_ORIGINS: Self = Self)\([0-9]+\)/\1($newest)/" "$gates"
    sed -Ei "s/(example: \{ cluster_version:) [0-9]+/\1 $newest/" server/openapi.yaml
fi

# The simulator includes the previous schemas, so the old ones must stay while the tests are built.
previous=$(basename "$(dirname "$(readlink sim/previous-schemas/node.json)")")
find "$schemas" tests/fixtures -mindepth 1 -maxdepth 1 -type d ! -path "$schemas/$previous" \
    -exec rm -r {} +
QUORATE_RECORD=1 cargo test --workspace --locked --lib --bins recorded
rm -r "${schemas:?}/$previous"
mkdir "$schemas/$first"
ln -sf "../../$schemas/$first"/{node,shard}.json sim/previous-schemas
python3 - "$schemas/$newest" "$schemas/$first" "${additions[@]}" <<'END'
import json, pathlib, sys

newest, previous, *additions = sys.argv[1:]
for path in pathlib.Path(newest).iterdir():
    lines = []
    for name, shape in json.loads(path.read_text()).items():
        for kind in ("struct", "enum"):
            if isinstance(shape, dict) and kind in shape:
                shape[kind] = [member for member in shape[kind] if member[0] not in additions]
        lines.append(f"{json.dumps(name)}: {json.dumps(shape, separators=(',', ':'))}")
    pathlib.Path(previous, path.name).write_text("{\n" + ",\n".join(lines) + "\n}\n")
END

cargo test --workspace --locked --features quorate-tests/system --bin quorate --test real -- \
    --ignored record_fixture
echo "Recorded the cluster versions $first and $newest."
