#!/usr/bin/env python3
"""Checks that the simulator and the model checker detect bugs in core.

    sim/mutation/score.py DIRECTORY                     # every mutant in sim/mutation/*.toml
    sim/mutation/score.py DIRECTORY vote-forgotten      # only the named mutants
    sim/mutation/score.py DIRECTORY --check             # only check that each one compiles
    sim/mutation/score.py DIRECTORY --sample 140        # mutants that cargo-mutants generates

Copies the sources to DIRECTORY, and for each mutant runs seeds until one fails that passes without
it. A violation, a panic or a hang counts.

Handwritten mutants that change only the bodies of functions share one build, in DIRECTORY/shared.
To replay a seed there, set QUORATE_MUTANT to the mutant's name. Every other mutant is built on its
own, and the last one stays in DIRECTORY/target/release.

Exits with status 1 if a handwritten mutant survives or does not compile. Requires Python 3.11, and
cargo-mutants for --sample. Set CARGO to build with another command.
"""

import argparse
import hashlib
import json
import os
import re
import resource
import shutil
import subprocess
import sys
import tomllib
from dataclasses import dataclass, field
from pathlib import Path

HERE = Path(__file__).resolve().parent
ROOT = HERE.parent.parent
CARGO = os.environ.get("CARGO", "cargo")

# The files that --sample draws from, except for tests, statistics, formatting and model checking.
SAMPLED = ["core/raft/src/*.rs"] + [
    f"core/src/shard/{name}.rs"
    for name in [
        "batch",
        "session",
        *(f"copy/{name}" for name in ["apply", "engine", "open", "runs", "sync"]),
        *(f"writer/{name}" for name in ["mod", "batches", "interactive", "replies", "runs"]),
    ]
]
EXCLUDED = re.compile(r"/tests|/latency\.rs|/model\.rs|::fmt\b|hash_state|::followers")

# A campaign runs in slices. One that exceeds these limits counts as a hang.
JOBS = min(os.cpu_count() or 1, 8)
SLICE_SEEDS = 32 * JOBS
SLICE_CPU_SECONDS = 60 * JOBS
MEMORY_BYTES = (4 << 30) * JOBS
MODEL_STATES = 6_000_000

# The fault profile for the mutants of a file. All others use "swarm".
PROFILES = {"transactions.toml": "transaction"}

# The body of a function that spans several lines, as rustfmt lays it out.
FUNCTION = re.compile(
    r"^( *)(?:pub.*? )?(?:async )?fn (?:.*[^;{}\n]\n)*.*\{\n(?P<body>(?:.*\n)*?)\1\}$", re.MULTILINE
)
# The path of the Raft crate in the files that have a prefix.
RAFT_PATHS = [("core/raft/", "crate"), ("core/", "quorate_raft"), ("", "quorate_core::raft")]
# Appended to the Raft crate, which all others use, in the shared build.
SELECTOR = """
/// The name of the active mutant.
pub fn mutant() -> &'static str {
    static NAME: std::sync::OnceLock<String> = std::sync::OnceLock::new();
    NAME.get_or_init(|| std::env::var("QUORATE_MUTANT").unwrap_or_default())
}
"""


@dataclass
class Mutant:
    """The new text of each changed file, and the model checker's world that exposes the bug."""

    files: dict[str, str] = field(default_factory=dict)
    world: str | None = None
    edits: list[dict] = field(default_factory=list)
    profile: str = "swarm"


def handwritten_mutants():
    """The mutants in this directory's TOML files, by name."""
    mutants = {}
    for path in sorted(HERE.glob("*.toml")):
        for name, entry in tomllib.loads(path.read_text()).items():
            mutant = mutants.setdefault(name, Mutant())
            mutant.profile = PROFILES.get(path.name, mutant.profile)
            mutant.world = entry.get("world", mutant.world)
            for edit in entry.get("edits", [entry]):
                file, old = edit["file"], edit["old"]
                source = mutant.files.get(file) or (ROOT / file).read_text()
                if source.count(old) != 1:
                    sys.exit(f"{name}: `{old}` must occur exactly once in {file}")
                mutant.files[file] = source.replace(old, edit["new"])
                mutant.edits.append(edit)
    return mutants


def generated_mutants(count):
    """The first `count` mutants that cargo-mutants lists, ordered by the hashes of their names."""
    command = ["cargo", "mutants", "--list", "--package=quorate-raft", "--package=quorate-core"]
    command += [f"--file={file}" for file in SAMPLED]
    names = subprocess.check_output(command, cwd=ROOT, text=True).splitlines()
    listed = json.loads(subprocess.check_output(command + ["--json"], cwd=ROOT))
    pairs = [pair for pair in zip(names, listed, strict=True) if not EXCLUDED.search(pair[0])]
    pairs.sort(key=lambda pair: hashlib.sha256(pair[0].encode()).digest())
    mutants = {}
    for name, mutant in pairs[:count]:
        source = (ROOT / mutant["file"]).read_text()
        lines = source.splitlines(keepends=True)
        start, end = (
            sum(map(len, lines[: at["line"] - 1])) + at["column"] - 1
            for at in (mutant["span"]["start"], mutant["span"]["end"])
        )
        text = source[:start] + mutant["replacement"] + source[end:]
        mutants[name] = Mutant({mutant["file"]: text})
    return mutants


def split_bodies(file):
    """Splits the text of `file` so that the odd parts are the bodies of its functions."""
    source = (ROOT / file).read_text()
    cuts = [at for function in FUNCTION.finditer(source) for at in function.span("body")]
    return [source[start:end] for start, end in zip([0, *cuts], [*cuts, None])]


def changed_bodies(mutant):
    """The new bodies by file and index, or None if an edit does not lie within one body."""
    bodies = {}
    for edit in mutant.edits:
        file, old = edit["file"], edit["old"]
        parts = [bodies.get((file, index), part) for index, part in enumerate(split_bodies(file))]
        index = next((index for index in range(1, len(parts), 2) if old in parts[index]), None)
        if index is None:
            return None
        bodies[file, index] = parts[index].replace(old, edit["new"])
    return bodies


def combine(mutants):
    """Merges `mutants`: each changed function chooses its body by the name of the active one."""
    arms = {}
    for name, mutant in mutants.items():
        for place, body in changed_bodies(mutant).items():
            arms[place] = arms.get(place, "") + f'"{name}" => {{\n{body}}}\n'
    files = {"core/raft/src/lib.rs": split_bodies("core/raft/src/lib.rs") + [SELECTOR]}
    for (file, index), text in arms.items():
        parts = files.setdefault(file, split_bodies(file))
        raft = next(path for prefix, path in RAFT_PATHS if file.startswith(prefix))
        parts[index] = f"match {raft}::mutant() {{\n{text}_ => {{\n{parts[index]}}}\n}}\n"
    world = next((mutant.world for mutant in mutants.values() if mutant.world), None)
    return Mutant({file: "".join(parts) for file, parts in files.items()}, world)


def write_sources(directory, mutant):
    """Makes `directory` a mutated copy of the repository. Unchanged files are not rebuilt."""
    listed = subprocess.check_output(["git", "ls-files"], cwd=ROOT, text=True).splitlines()
    files = {file for file in listed if (ROOT / file).is_file()}
    for path in directory.rglob("*.rs"):
        if str(path.relative_to(directory)) not in files:
            path.unlink()
    for file in files:
        path, text = directory / file, mutant.files.get(file)
        content = (ROOT / file).read_bytes() if text is None else text.encode()
        if not path.exists() or path.read_bytes() != content:
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(content)


def build(arguments, mutant):
    """Builds or checks the tools with `mutant`. Returns the compiler's output if that fails."""
    sources = arguments.directory / "quorate-mutant"
    write_sources(sources, mutant)
    command = [CARGO, "check"] if arguments.check else [CARGO, "build", "--release"]
    command += ["--quiet", "--target-dir", arguments.directory / "target", "--package=quorate-sim"]
    command += ["--package=quorate-model"] if mutant.world and not arguments.check else []
    settings = {"CARGO_INCREMENTAL": "1", "CARGO_PROFILE_RELEASE_CODEGEN_UNITS": "256"}
    result = subprocess.run(
        command, cwd=sources, env=os.environ | settings, capture_output=True, text=True
    )
    return result.stderr if result.returncode != 0 else None


def limit_resources():
    resource.setrlimit(resource.RLIMIT_CPU, (SLICE_CPU_SECONDS, SLICE_CPU_SECONDS))
    resource.setrlimit(resource.RLIMIT_AS, (MEMORY_BYTES, MEMORY_BYTES))
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))


def find_failure(simulator, profile, seeds):
    """Runs `seeds`. Returns None, or the range of seeds that has a failure and its description."""
    text = f"{seeds.start}..{seeds.stop}"
    campaign = subprocess.run(
        [*simulator, "campaign", "--jobs", str(JOBS), "--profile", profile, "--seeds", text],
        preexec_fn=limit_resources,
        capture_output=True,
        text=True,
    )
    if campaign.returncode == 0:
        return None
    if campaign.returncode < 0:
        return seeds, f"out of time or memory in seeds {text}"
    failure = re.search(r"FAILED (\S+): \d+ seeds, \[(\d+)", campaign.stdout)
    if not failure:
        sys.exit(campaign.stdout + campaign.stderr)
    seed = int(failure[2])
    return range(seed, seed + 1), f"{failure[1]} in seed {seed}"


def simulate(simulator, original, profile, count):
    """Describes how `simulator` fails within `count` seeds, or returns None."""
    for start in range(0, count, SLICE_SEEDS):
        seeds = range(start, min(start + SLICE_SEEDS, count))
        if failure := find_failure(simulator, profile, seeds):
            seeds, description = failure
            if unrelated := find_failure(original, profile, seeds):
                sys.exit(f"the simulator fails without a mutant: {unrelated[1]}")
            return description
    return None


def check_model(checker, world):
    """Describes the violation that `checker` finds in `world`, or returns None."""
    command = [*checker, "check", "--world", world, "--search", "breadth-first"]
    command += ["--states-max", str(MODEL_STATES)]
    output = subprocess.run(command, capture_output=True, text=True).stdout
    violation = re.search(r"^VIOLATED: ([^:]+):", output, re.MULTILINE)
    return violation and f"{violation[1]} in world {world}"


def parse_arguments():
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("directory", type=lambda text: Path(text).resolve())
    parser.add_argument("names", nargs="*", help="mutants to try (default: all)")
    parser.add_argument("--check", action="store_true", help="only run `cargo check` for each")
    parser.add_argument("--seeds", type=int, default=5000, help="seeds to try for each mutant")
    parser.add_argument("--sample", type=int, help="generated mutants to draw, viable or not")
    arguments = parser.parse_intermixed_args()
    if arguments.directory.is_relative_to(ROOT):
        parser.error("the directory must be outside the repository")
    return arguments


def main():
    arguments = parse_arguments()
    mutants = generated_mutants(arguments.sample) if arguments.sample else handwritten_mutants()
    if unknown := [name for name in arguments.names if name not in mutants]:
        sys.exit(f"unknown mutant '{unknown[0]}'; expected one of: {', '.join(mutants)}")
    mutants = {name: mutants[name] for name in arguments.names or mutants}
    combined = {name: mutant for name, mutant in mutants.items() if changed_bodies(mutant)}
    if errors := build(arguments, combine(combined)):
        sys.exit(errors)
    latest, shared = arguments.directory / "target/release", arguments.directory / "shared"
    if not arguments.check:
        shared.mkdir(exist_ok=True)
        for binary in filter(Path.exists, [latest / "quorate-sim", latest / "quorate-model"]):
            shutil.copy(binary, shared)

    def command(name, binary):
        directory = shared if name in combined or not name else latest
        return ["env", f"QUORATE_MUTANT={name}", directory / binary]

    passed = []
    for name, mutant in mutants.items():
        if name not in combined and (errors := build(arguments, mutant)):
            print(f"{name}: DOES NOT COMPILE", flush=True)
            if not arguments.sample:
                print(errors, file=sys.stderr)
                passed.append(False)
            continue
        if arguments.check:
            results = ["compiles"]
        else:
            simulators = command(name, "quorate-sim"), command("", "quorate-sim")
            results = [simulate(*simulators, mutant.profile, arguments.seeds)]
            if mutant.world:
                results.append(check_model(command(name, "quorate-model"), mutant.world))
        print(f"{name}: {', '.join(result or 'SURVIVED' for result in results)}", flush=True)
        passed.append(all(results))
    print(f"{sum(passed)} of {len(passed)} {'compile' if arguments.check else 'detected'}")
    sys.exit(0 if all(passed) or arguments.sample else 1)


if __name__ == "__main__":
    main()
