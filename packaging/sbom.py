#!/usr/bin/env python3
"""Writes a CycloneDX SBOM of a release, and the license notices that must accompany it.

Usage: sbom.py SBOM NOTICES CARGO_TREE_FLAG...

A scan of Cargo.lock would list the dependencies of tests and of other platforms, and would miss
SQLite and glibc.
"""

import json
import re
import subprocess
import sys
from collections import defaultdict
from pathlib import Path


def run(*command):
    return subprocess.check_output(command, text=True)


def component(kind, name, version, license):
    return {
        "type": "library",
        "name": name,
        "version": version,
        "purl": f"pkg:{kind}/{name}@{version.replace('+', '%2B')}",
        "licenses": [{"expression": re.sub(" */ *", " OR ", license)}],
    }


def linked_crates(selection):
    tree = run("cargo", "tree", "--locked", "--edges=normal,no-proc-macro", "--prefix=none", *selection)
    linked = set(re.findall(r"^(\S+) v(\S+)", tree, re.MULTILINE))
    crates = json.loads(run("cargo", "metadata", "--locked", "--format-version=1"))["packages"]
    return [crate for crate in crates if (crate["name"], crate["version"]) in linked]


def main(sbom, notices, *selection):
    components, texts = [], defaultdict(list)
    for crate in linked_crates(selection):
        components.append(component("cargo", crate["name"], crate["version"], crate["license"]))
        directory = Path(crate["manifest_path"]).parent
        if crate["name"] == "libsqlite3-sys":
            header = (directory / "sqlite3/sqlite3.h").read_text()
            version = re.search(r'#define SQLITE_VERSION +"(.+)"', header)[1]
            components.append(component("generic", "sqlite", version, "blessing"))
        # Subdirectories have the licenses of bundled C libraries.
        for path in sorted(directory.rglob("*")) if crate["source"] else []:
            if path.is_file() and re.match("licen[sc]e|copyright|notice", path.name.lower()):
                texts[path.read_text(errors="replace")].append(crate["name"])

    rust = run("rustc", "--version").split()[1]
    components.append(component("generic", "rust-std", rust, "MIT OR Apache-2.0"))
    linked = "libc6-dev-arm64-cross" if "aarch64-unknown-linux-gnu" in selection else "libc6-dev:amd64"
    glibc = run("dpkg-query", "--show", "--showformat=${Version}", linked)
    components.append(component("deb/debian", "libc6", glibc, "LGPL-2.1-or-later"))
    for path in ["/usr/share/doc/libc6/copyright", "/usr/share/common-licenses/LGPL-2.1"]:
        texts[Path(path).read_text()].append("libc6")

    product = next(it for it in components if it["name"] == "quorate")
    components.remove(product)
    document = {
        "bomFormat": "CycloneDX",
        "specVersion": "1.5",
        "version": 1,
        "metadata": {"component": product | {"type": "application"}},
        "components": components,
    }
    Path(sbom).write_text(json.dumps(document, indent=2) + "\n")
    with open(notices, "w") as file:
        print("Quorate contains this software. Cargo and Debian provide the sources.\n", file=file)
        for it in components:
            print(it["purl"], it["licenses"][0]["expression"], file=file)
        for text, names in texts.items():
            print(f"\n==== {', '.join(names)} ====\n\n{text}", file=file)


if __name__ == "__main__":
    main(*sys.argv[1:])
