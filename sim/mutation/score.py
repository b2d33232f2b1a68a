#!/usr/bin/env python3
"""Measures how many mutants of Raft and the shard's write path the simulator detects.

    sim/mutation/score.py build DIRECTORY
    sim/mutation/score.py run DIRECTORY --seeds 10
    sim/mutation/score.py run DIRECTORY --seeds 500 --group 16

`build` copies the sources to DIRECTORY, samples the mutants that `cargo mutants` lists, adds those
in `handwritten.toml`, and compiles all of them into one simulator. Each mutated function starts
with a mutated copy of its body, which runs if the environment variable MUTANTS lists its ID.

`run` runs a campaign for each mutant until the first failure. It resumes from earlier results, so
the survivors can be given more seeds later. `--group` saves time by enabling several survivors at
once. A mutant still counts as detected only if a seed fails with it alone, but one mutant may hide
another, so the score is a lower bound.

Requires Python 3.11 and cargo-mutants. Set CARGO to build with another command.
"""

import argparse
import hashlib
import json
import math
import os
import random
import re
import resource
import shutil
import subprocess
import sys
import tomllib
from pathlib import Path

HERE = Path(__file__).resolve().parent
ROOT = HERE.parent.parent
CARGO = os.environ.get("CARGO", "cargo")

FILES = ["core/src/raft/*.rs"] + [
    f"core/src/shard/{name}.rs"
    for name in [
        "batch",
        "session",
        *(f"copy/{name}" for name in ["apply", "engine", "open", "runs", "sync"]),
        *(f"writer/{name}" for name in ["mod", "batches", "interactive", "replies", "runs"]),
    ]
]
# Tests, statistics, formatting, and code for the model checker or the deliberate bugs.
EXCLUDED = re.compile(
    r"/tests|/latency\.rs|/model\.rs|::fmt\b|hash_state|::followers|set_config_tie_breaker"
    r"|counted_learners|effective_membership"
)

SWITCH = """
fn mutant(id: usize) -> bool {
    static ENABLED: std::sync::LazyLock<Vec<bool>> = std::sync::LazyLock::new(|| {
        let mut enabled = vec![false; 1 << 24];
        let ids = std::env::var("MUTANTS").unwrap_or_default();
        for id in ids.split(',').filter_map(|id| usize::from_str_radix(id, 16).ok()) {
            enabled[id] = true;
        }
        enabled
    });
    ENABLED[id]
}
"""
FUNCTION = re.compile(r"^( *)(?:pub\S* )?fn .*?\{\n", re.MULTILINE | re.DOTALL)

# A campaign runs in slices. One that exceeds these limits counts as a detected hang.
SLICE_SEEDS = 25
SLICE_CPU_SECONDS = 15
MEMORY_BYTES = 4 << 30


def make_mutant(kind, name, file, start, end, replacement):
    """A mutant that replaces characters `start..end` of `file`. Its ID is a hash of its name."""
    return {
        "id": hashlib.sha256(name.encode()).hexdigest()[:6],
        "kind": kind,
        "name": name,
        "file": file,
        "edit": (start, end, replacement),
    }


def generated_mutants():
    """All mutants that cargo-mutants lists, in the pseudo-random order of their IDs."""
    command = ["cargo", "mutants", "--list", "--package", "quorate-core"]
    command += [f"--file={file}" for file in FILES]
    names = subprocess.check_output(command, cwd=ROOT, text=True).splitlines()
    listed = json.loads(subprocess.check_output(command + ["--json"], cwd=ROOT))
    mutants = []
    for name, mutant in zip(names, listed, strict=True):
        if EXCLUDED.search(name):
            continue
        lines = (ROOT / mutant["file"]).read_text().splitlines(keepends=True)
        start, end = (
            sum(map(len, lines[: at["line"] - 1])) + at["column"] - 1
            for at in (mutant["span"]["start"], mutant["span"]["end"])
        )
        mutants.append(
            make_mutant("generated", name, mutant["file"], start, end, mutant["replacement"])
        )
    return sorted(mutants, key=lambda mutant: mutant["id"])


def handwritten_mutants():
    """The mutants in `handwritten.toml`."""
    mutants = []
    for name, edit in tomllib.loads((HERE / "handwritten.toml").read_text()).items():
        source = (ROOT / edit["file"]).read_text()
        if source.count(edit["old"]) != 1:
            sys.exit(f"{name}: `{edit['old']}` must occur exactly once in {edit['file']}")
        start = source.index(edit["old"])
        end = start + len(edit["old"])
        mutants.append(make_mutant("handwritten", name, edit["file"], start, end, edit["new"]))
    return mutants


def enclosing_body(mutant):
    """The range of the function body that a mutant changes, or None. Relies on rustfmt's layout."""
    source = (ROOT / mutant["file"]).read_text()
    start, end, _ = mutant["edit"]
    for function in FUNCTION.finditer(source):
        close = source.find(f"\n{function[1]}}}\n", function.end() - 1)
        if function.end() <= start and end <= close:
            return function.end(), close
    return None


def instrument(directory, file, mutants):
    """Writes `file` with its mutants. Returns the mutant ID for each inserted line number."""
    source = (ROOT / file).read_text()
    output, copied, owners = "", 0, {}
    for mutant in sorted((m for m in mutants if m["file"] == file), key=enclosing_body):
        (first, last), (start, end, replacement) = enclosing_body(mutant), mutant["edit"]
        output += source[copied:first]
        copied = first
        body = source[first:start] + replacement + source[end:last]
        branch = f"if crate::mutant(0x{mutant['id']}) {{ return {{\n{body}\n}}; }}\n"
        line = output.count("\n") + 1
        owners.update({line + offset: mutant["id"] for offset in range(branch.count("\n"))})
        output += branch
    (directory / file).write_text(output + source[copied:])
    return owners


def unviable_mutants(directory, owners):
    """The IDs of the mutants with a compile error."""
    command = [CARGO, "check", "--package", "quorate-core", "--message-format", "short"]
    check = subprocess.run(command, cwd=directory, capture_output=True, text=True)
    errors = re.findall(r"^(\S+\.rs):(\d+):\d+: error", check.stderr, re.MULTILINE)
    unviable = {owners.get(file, {}).get(int(line)) for file, line in errors} - {None}
    if check.returncode != 0 and not unviable:
        sys.exit(check.stderr)
    return unviable


def build(arguments):
    directory = arguments.directory
    for file in subprocess.check_output(["git", "ls-files"], cwd=ROOT, text=True).splitlines():
        (directory / file).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy2(ROOT / file, directory / file)
    library = directory / "core/src/lib.rs"
    library.write_text("#![allow(unused, unused_must_use)]\n" + library.read_text() + SWITCH)

    population = generated_mutants()
    # A mutant outside a function, such as in a constant, cannot be switched at run time.
    sample = [mutant for mutant in population[: arguments.sample] if enclosing_body(mutant)]
    mutants = sample + handwritten_mutants()
    files = {mutant["file"] for mutant in mutants}
    # Type errors hide borrow errors, so this takes several passes.
    while unviable := unviable_mutants(
        directory, {file: instrument(directory, file, mutants) for file in files}
    ):
        for mutant in mutants:
            if mutant["id"] in unviable:
                print(f"does not compile: {mutant['name']}", flush=True)
        mutants = [mutant for mutant in mutants if mutant["id"] not in unviable]
    print(f"{len(population)} listed, {len(sample)} sampled, {len(mutants)} built in total")

    results = [{**mutant, "passed": 0, "detected": None} for mutant in mutants]
    (directory / "results.json").write_text(json.dumps(results, indent=1))
    subprocess.run([CARGO, "build", "--release", "--bin", "quorate-sim"], cwd=directory, check=True)


def limit_resources():
    resource.setrlimit(resource.RLIMIT_CPU, (SLICE_CPU_SECONDS, SLICE_CPU_SECONDS))
    resource.setrlimit(resource.RLIMIT_AS, (MEMORY_BYTES, MEMORY_BYTES))
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))


def first_failure(directory, mutants, seeds):
    """Runs `seeds` with all `mutants` enabled. Returns None, or the range of seeds that contains
    the first failure and its description."""
    simulator = directory / "target/release/quorate-sim"
    campaign = subprocess.run(
        [simulator, "campaign", "--jobs", "1", "--seeds", f"{seeds.start}..{seeds.stop}"],
        env={**os.environ, "MUTANTS": ",".join(mutant["id"] for mutant in mutants)},
        preexec_fn=limit_resources,
        capture_output=True,
        text=True,
    )
    if campaign.returncode == 0:
        return None
    if campaign.returncode < 0:
        return seeds, f"out of time or memory in seeds {seeds.start}..{seeds.stop}"
    failure = re.search(r"FAILED (\S+): 1 seeds, \[(\d+)\]", campaign.stdout)
    if not failure:
        sys.exit(campaign.stdout + campaign.stderr)
    seed = int(failure[2])
    return range(seed, seed + 1), f"{failure[1]} in seed {seed}"


def run_group(directory, group, seeds):
    """Runs `seeds` for a group of mutants, and marks those that fail on their own."""
    while group and seeds and (failure := first_failure(directory, group, seeds)):
        failed, _ = failure
        if len(group) > 1 and first_failure(directory, [], failed):
            sys.exit(f"the simulator fails without a mutant: {failure[1]}")
        for mutant in group:
            alone = failure if len(group) == 1 else first_failure(directory, [mutant], failed)
            mutant["detected"] = alone and alone[1]
        group = [mutant for mutant in group if not mutant["detected"]]
        seeds = range(failed.stop, seeds.stop)


def run(arguments):
    directory = arguments.directory
    path = directory / "results.json"
    mutants = json.loads(path.read_text())
    while pending := [m for m in mutants if not m["detected"] and m["passed"] < arguments.seeds]:
        start = min(mutant["passed"] for mutant in pending)
        seeds = range(start, min(start + SLICE_SEEDS, arguments.seeds))
        if arguments.group == 1 and (failure := first_failure(directory, [], seeds)):
            sys.exit(f"the simulator fails without a mutant: {failure[1]}")
        pending = [mutant for mutant in pending if mutant["passed"] < seeds.stop]
        random.Random(start).shuffle(pending)
        count = math.ceil(len(pending) / arguments.group)
        for group in (pending[first::count] for first in range(count)):
            run_group(directory, group, seeds)
            for mutant in group:
                mutant["passed"] = seeds.stop
            path.write_text(json.dumps(mutants, indent=1))
    for mutant in mutants:
        print(f"{mutant['id']} {mutant['name']}: {mutant['detected'] or 'SURVIVED'}")
    for kind in ["generated", "handwritten"]:
        detected = [bool(mutant["detected"]) for mutant in mutants if mutant["kind"] == kind]
        print(f"{kind}: {sum(detected)} of {len(detected)} detected")


def main():
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("command", choices=["build", "run"])
    parser.add_argument("directory", type=lambda text: Path(text).resolve())
    parser.add_argument("--sample", type=int, default=140, help="mutants to draw, viable or not")
    parser.add_argument("--seeds", type=int, default=10, help="seeds to try for each mutant")
    parser.add_argument("--group", type=int, default=1, help="mutants to enable at once")
    arguments = parser.parse_args()
    if arguments.directory.is_relative_to(ROOT):
        parser.error("the directory must be outside the repository")
    {"build": build, "run": run}[arguments.command](arguments)


if __name__ == "__main__":
    main()
