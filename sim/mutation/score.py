#!/usr/bin/env python3
"""Checks that the simulator, the model checker and the regression tests detect bugs in core.

    sim/mutation/score.py DIRECTORY                     # every mutant that counts in the score
    sim/mutation/score.py DIRECTORY vote-forgotten      # only the named mutants
    sim/mutation/score.py DIRECTORY --tests             # every mutant that names a test
    sim/mutation/score.py DIRECTORY --storage           # the mutants in storage.toml, on real files
    sim/mutation/score.py DIRECTORY --check             # only check that each one compiles
    sim/mutation/score.py DIRECTORY --sample 140        # mutants that cargo-mutants generates

Copies the sources to DIRECTORY. A control run, without a mutant, records which mutants each seed
reaches. A mutant runs on the seeds that reach it until one fails: a violation, a panic or a hang
counts. Its budget is the seeds that the control run completes in --seconds of CPU time.

With --tests, the test that a mutant names must pass without it and fail with it.

Handwritten mutants that change only the bodies of functions share one build, in DIRECTORY/shared.
To replay a seed there, set QUORATE_MUTANT to the mutant's name. Every other mutant is built on its
own and runs on every seed, and the last one stays in DIRECTORY/target/release.

Exits with status 1 if a handwritten mutant does not compile, or survives without being marked as a
survivor. Requires Python 3.11, and cargo-mutants for --sample. Set CARGO to build with another
command.
"""

import argparse
import functools
import hashlib
import itertools
import json
import os
import re
import shutil
import subprocess
import sys
import tomllib
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path

HERE = Path(__file__).resolve().parent
ROOT = HERE.parent.parent
CARGO = os.environ.get("CARGO", "cargo")

# The files that --sample draws from, except for tests, statistics, formatting and model checking.
SAMPLED = ["core/raft/src/*.rs"] + [
    f"core/shard/src/{name}.rs"
    for name in [
        "batch",
        "session",
        *(f"copy/{name}" for name in ["apply", "engine", "open", "runs", "sync"]),
        *(f"writer/{name}" for name in ["mod", "batches", "interactive", "replies", "runs"]),
    ]
]
EXCLUDED = re.compile(r"/tests|/latency\.rs|/model\.rs|::fmt\b|hash_state|::followers")

JOBS = min(os.cpu_count() or 1, 8)
# A seed or a test that exceeds these CPU seconds or KiB of memory counts as a hang.
LIMITS = "ulimit -t 60; ulimit -v 4194304; ulimit -c 0"
MODEL_STATES = 6_000_000

# The packages whose unit tests and scenarios a mutant can name, besides sim/tests/worlds.rs.
TESTED = [f"quorate-{path.parent.name}" for path in ROOT.glob("core/*/Cargo.toml")]
TESTED += ["quorate-sim", "quorate-sim-checks"]

# The fault profile for the mutants of a file. All others use "swarm".
PROFILES = {
    "transactions.toml": "transaction",
    "failover.toml": "failover",
    "storage.toml": "disk",
    "health.toml": "liveness",
    "placement.toml": "placement",
}

# The body of a function that spans several lines, as rustfmt lays it out.
FUNCTION = re.compile(
    r"^( *)(?:pub.*? )?(?:async )?fn (?:.*[^;{}\n]\n)*.*\{\n(?P<body>(?:.*\n)*?)\1\}$", re.MULTILINE
)
# A line that opens a block of statements, as opposed to a struct literal or the arms of a match.
BLOCK = re.compile(r" *((if|for|while) .*|loop |.*(else|=>|\|) |)\{\n")
# The path of the Raft crate in the files that have a prefix.
RAFT_PATHS = [("core/raft/", "crate"), ("core/", "quorate_raft"), ("", "quorate_node::raft")]
# Appended to the Raft crate, which all others use, in the shared build.
SELECTOR = """
/// The name of the active mutant.
pub fn mutant() -> &'static str {
    static NAME: std::sync::OnceLock<String> = std::sync::OnceLock::new();
    NAME.get_or_init(|| std::env::var("QUORATE_MUTANT").unwrap_or_default())
}
"""
# Precedes a mutant's statement in the control run.
PROBE = """if {when} {{
    static ONCE: std::sync::Once = std::sync::Once::new();
    ONCE.call_once(|| eprintln!("reached {name}"));
}};
"""


@dataclass
class Mutant:
    """The new text of each changed file, and the keys that handwritten.toml describes."""

    files: dict[str, str] = field(default_factory=dict)
    world: str | None = None
    edits: list[dict] = field(default_factory=list)
    profile: str = "swarm"
    survives: str | None = None
    test: str | None = None
    needs_storage: bool = False

    @property
    def is_scored(self) -> bool:
        """A survivor stays in the score when it gets a directed test."""
        return self.test is None or self.survives is not None


def handwritten_mutants():
    """The mutants in this directory's TOML files, by name."""
    mutants = {}
    for path in sorted(HERE.glob("*.toml")):
        for name, entry in tomllib.loads(path.read_text()).items():
            mutant = mutants.setdefault(name, Mutant())
            mutant.profile = PROFILES.get(path.name, mutant.profile)
            mutant.needs_storage |= path.name == "storage.toml"
            for key in entry.keys() & {"world", "survives", "test"}:
                setattr(mutant, key, entry[key])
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
    command = ["cargo", "mutants", "--list", "--package=quorate-raft", "--package=quorate-shard"]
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


@functools.cache
def split_bodies(file):
    """Splits the text of `file` so that the odd parts are the bodies of its functions."""
    source = (ROOT / file).read_text()
    cuts = [at for function in FUNCTION.finditer(source) for at in function.span("body")]
    return tuple(source[start:end] for start, end in zip([0, *cuts], [*cuts, None]))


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


def statement_line(body, old):
    """The line of `body` at which the innermost statement that leads to all of `old` begins."""
    start, lines = body.index(old), body.splitlines(keepends=True)
    first, last = (body.count("\n", 0, at) for at in (start, start + len(old.rstrip()) - 1))
    code = [(n, line) for n, line in enumerate(lines) if not re.match(r" *(//|\n)", line)]
    depths = {n: len(line) - len(line.lstrip()) for n, line in code}
    for (_, before), (number, line) in reversed(list(itertools.pairwise(code))):
        if number > first or any(depths[n] < depths[number] for n in depths if number < n <= last):
            continue
        outer = [text for n, text in code if n < number and depths[n] < depths[number]]
        is_in_block = not outer or BLOCK.fullmatch(outer[-1])
        if is_in_block and re.search(r"[;{}]$", before) and not re.match(r" *[]{}).&|]", line):
            return number
    return 0


def combine(mutants):
    """Merges `mutants`: each changed function chooses its body by the name of the active one."""
    arms = {}
    for name, mutant in mutants.items():
        for place, body in changed_bodies(mutant).items():
            arms.setdefault(place, {})[name] = body
    files = {"core/raft/src/lib.rs": [*split_bodies("core/raft/src/lib.rs"), SELECTOR]}
    for (file, index), bodies in arms.items():
        parts = files.setdefault(file, list(split_bodies(file)))
        control = parts[index].splitlines(keepends=True)
        for name in bodies:
            for edit in mutants[name].edits:
                if edit["file"] == file and edit["old"] in parts[index]:
                    at = statement_line(parts[index], edit["old"])
                    probe = PROBE.format(when=edit.get("when", "true"), name=name)
                    control[at] = probe + control[at]
        raft = next(path for prefix, path in RAFT_PATHS if file.startswith(prefix))
        text = "".join(f'"{name}" => {{\n{body}}}\n' for name, body in bodies.items())
        text += f'"" => {{\n{"".join(control)}}}\n_ => {{\n{parts[index]}}}\n'
        parts[index] = f"match {raft}::mutant() {{\n{text}}}\n"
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
            shutil.copymode(ROOT / file, path)


def cargo(directory, mutant, command):
    """Runs a cargo command on the sources with `mutant`."""
    sources = directory / "quorate-mutant"
    write_sources(sources, mutant)
    command = [CARGO, *command, "--quiet", "--target-dir", directory / "target"]
    settings = {f"CARGO_PROFILE_{name}_CODEGEN_UNITS": "256" for name in ["DEV", "RELEASE"]}
    settings["CARGO_INCREMENTAL"] = "1"
    return subprocess.run(
        command, cwd=sources, env=os.environ | settings, capture_output=True, text=True
    )


def build(arguments, mutant):
    """Builds or checks the tools with `mutant`. Returns the compiler's output if that fails."""
    command = ["check"] if arguments.check else ["build", "--release"]
    command += [f"--package={arguments.simulator}"]
    command += ["--package=quorate-model"] if mutant.world and not arguments.check else []
    result = cargo(arguments.directory, mutant, command)
    return result.stderr if result.returncode != 0 else None


def run(name, *command):
    """Runs `command` with the mutant `name`. Returns its exit status, output and CPU seconds."""
    command = ["sh", "-c", f'{LIMITS}; QUORATE_MUTANT="$0" exec "$@" 2>&1', name, *command]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        output = process.stdout.read()
        _, status, usage = os.wait4(process.pid, 0)
    return os.waitstatus_to_exitcode(status), output, usage.ru_utime + usage.ru_stime


def run_seed(name, simulator, profile, seed):
    """Returns how the seed fails or None, the mutants that it reaches, and its CPU seconds."""
    seeds = f"--seeds={seed}..{seed + 1}"
    status, output, seconds = run(name, simulator, "campaign", f"--profile={profile}", seeds)
    violation = re.search(r"FAILED (\S+):", output)
    if status > 0 and not violation:
        sys.exit(output)
    failure = violation[1] if violation else "out of time or memory" if status else None
    return failure, re.findall(r"^reached (\S+)$", output, re.MULTILINE), seconds


@functools.cache
def run_control(simulator, profile, seed):
    """Runs a seed without a mutant, once for all of them."""
    failure, reached, seconds = run_seed("", simulator, profile, seed)
    if failure:
        print(f"skipping {profile} seed {seed}, which fails without a mutant: {failure}")
    return failure, reached, seconds


def simulate(arguments, name, profile, simulator):
    """Returns whether `simulator` detects the mutant within its budget, and the details."""
    control = arguments.directory / "shared" / arguments.simulator

    def try_seed(seed):
        unrelated, names, seconds = run_control(control, profile, seed)
        is_reached = not unrelated and (name in names or simulator != control)
        return is_reached, is_reached and run_seed(name, simulator, profile, seed)[0], seconds

    tried = reached = spent = 0
    with ThreadPoolExecutor(JOBS) as pool:
        for start in itertools.count(arguments.first_seed, 4 * JOBS):
            seeds = range(start, start + 4 * JOBS)
            for seed, (is_reached, failure, seconds) in zip(seeds, pool.map(try_seed, seeds)):
                tried, reached, spent = tried + 1, reached + is_reached, spent + seconds
                if failure:
                    return True, f"{failure} in seed {seed} after {spent:.0f} s"
                if spent >= arguments.seconds:
                    how = f"unnoticed in {reached} of" if reached else "never reached in"
                    return False, f"SURVIVED, {how} {tried} seeds"


def verify_tests(directory, mutants):
    """Returns whether the test of each mutant passes without it and fails with it."""
    if names := [name for name, it in mutants.items() if not (it.test and changed_bodies(it))]:
        sys.exit(f"{names[0]}: must name a test, and change only the bodies of functions")
    command = ["test", "--no-run", "--lib", "--test=scenarios", "--test=worlds"]
    command += ["--config=profile.dev.opt-level=0", "--message-format=json-render-diagnostics"]
    command += [f"--package={name}" for name in TESTED]
    built = cargo(directory, combine(mutants), command)
    if built.returncode != 0:
        sys.exit(built.stderr)
    binaries = (json.loads(line).get("executable") for line in built.stdout.splitlines())
    tests = {}
    for binary in filter(None, binaries):
        for path in re.findall(r"^(\S+): test$", run("", binary, "--list")[1], re.MULTILINE):
            tests.setdefault(path.split("::")[-1], []).append([binary, "--exact", path])

    def find_problem(name):
        if len(found := tests.get(mutants[name].test, [])) != 1:
            return f"NAMES {len(found)} TESTS"
        status, output, _ = run("", *found[0])
        if status != 0:
            return f"FAILS WITHOUT THE MUTANT\n{output}"
        return "PASSES WITH THE MUTANT" if run(name, *found[0])[0] == 0 else None

    with ThreadPoolExecutor(JOBS) as pool:
        problems = list(pool.map(find_problem, mutants))
    for (name, mutant), problem in zip(mutants.items(), problems):
        print(f"{name}: {mutant.test} {problem or 'fails only with the mutant'}")
    print(f"{problems.count(None)} of {len(problems)} verified")
    return not any(problems)


def check_model(name, checker, world):
    """Returns whether `checker` detects the mutant in `world`, and the details."""
    command = [checker, "check", "--world", world, "--search", "breadth-first"]
    command += ["--states-max", str(MODEL_STATES)]
    environment = os.environ | {"QUORATE_MUTANT": name}
    output = subprocess.run(command, env=environment, capture_output=True, text=True).stdout
    violation = re.search(r"^VIOLATED: ([^:]+):", output, re.MULTILINE)
    return bool(violation), f"{violation[1] if violation else 'SURVIVED'} in world {world}"


def parse_arguments():
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("directory", type=lambda text: Path(text).resolve())
    parser.add_argument("names", nargs="*", help="mutants to try (default: all)")
    parser.add_argument("--check", action="store_true", help="only run `cargo check` for each")
    parser.add_argument("--tests", action="store_true", help="run the test that each one names")
    parser.add_argument("--storage", action="store_true", help="run quorate-sim-storage")
    parser.add_argument("--seconds", type=float, default=120, help="CPU budget (default: 120)")
    parser.add_argument("--first-seed", type=int, default=0, help="where to start (default: 0)")
    parser.add_argument("--sample", type=int, help="generated mutants to draw, viable or not")
    arguments = parser.parse_intermixed_args()
    arguments.simulator = "quorate-sim-storage" if arguments.storage else "quorate-sim"
    if arguments.directory.is_relative_to(ROOT):
        parser.error("the directory must be outside the repository")
    return arguments


def main():
    arguments = parse_arguments()
    mutants = generated_mutants(arguments.sample) if arguments.sample else handwritten_mutants()
    if unknown := [name for name in arguments.names if name not in mutants]:
        sys.exit(f"unknown mutant '{unknown[0]}'; expected one of: {', '.join(mutants)}")
    usual = [
        name
        for name, it in mutants.items()
        if it.needs_storage == arguments.storage and (it.test if arguments.tests else it.is_scored)
    ]
    mutants = {name: mutants[name] for name in arguments.names or usual}
    if arguments.tests:
        sys.exit(0 if verify_tests(arguments.directory, mutants) else 1)
    combined = {name: mutant for name, mutant in mutants.items() if changed_bodies(mutant)}
    if errors := build(arguments, combine(combined)):
        sys.exit(errors)
    latest, shared = arguments.directory / "target/release", arguments.directory / "shared"
    if not arguments.check:
        shared.mkdir(exist_ok=True)
        for binary in filter(Path.exists, [latest / arguments.simulator, latest / "quorate-model"]):
            shutil.copy(binary, shared)

    detected, is_broken = {}, False
    for name, mutant in mutants.items():
        if name not in combined and (errors := build(arguments, mutant)):
            print(f"{name}: DOES NOT COMPILE", flush=True)
            if not arguments.sample:
                print(errors, file=sys.stderr)
                detected[name], is_broken = False, True
            continue
        tools = shared if name in combined else latest
        if arguments.check:
            results = [(True, "compiles")]
        else:
            results = [simulate(arguments, name, mutant.profile, tools / arguments.simulator)]
            if mutant.world:
                results.append(check_model(name, tools / "quorate-model", mutant.world))
        is_noted = mutant.survives and not arguments.check
        note = f" (marked as a survivor: {mutant.survives})" if is_noted else ""
        print(f"{name}: {', '.join(details for _, details in results)}{note}", flush=True)
        detected[name] = all(is_detected for is_detected, _ in results)
    verb = "compile" if arguments.check else "detected"
    print(f"{sum(detected.values())} of {len(detected)} {verb}")
    is_expected = all(detected[name] or mutants[name].survives for name in detected)
    sys.exit(0 if is_expected and not is_broken or arguments.sample else 1)


if __name__ == "__main__":
    main()
