"""`make release-check`: runs the tests that are too long for CI, in parts. A later call skips the parts that have passed on
the same commit. Exits with 1 if a part fails.

python -m tests.release_check [list | PART or PREFIX …]
"""

import os
import shlex
import subprocess
import sys
import time
from collections.abc import Iterable, Sequence
from pathlib import Path

from tests.drills import machine_table, table

ROOT = Path(__file__).resolve().parents[1]
PASSED = ROOT / "build" / "release-check"
JOURNEY = "tests/hosts/test_journey.py"
"""The host test that CI runs."""
ARM = "tests/hosts/test_arm.py"
PYTEST = [sys.executable, "-m", "pytest", "--dist", "loadfile"]
SOAK = [*PYTEST, "--hypothesis-profile=soak", "--timeout=3600"]
DRILLS = [sys.executable, "-m", "tests.drills"]
LONGEST_DRILL = "zfs-loses-data"

Parts = dict[str, list[str]]
"""Command lines by the name of their part."""


def files_matching(pattern: str) -> list[str]:
    return sorted(str(path.relative_to(ROOT)) for path in ROOT.glob(pattern))


def split(name: str, command: list[str], arguments: Sequence[str], count: int) -> Parts:
    """Returns `count` parts that share the arguments."""
    return {f"{name}-{number + 1}": [*command, *arguments[number::count]] for number in range(count)}


def host_parts() -> Parts:
    files = [file for file in files_matching("tests/hosts/test_*.py") if file not in (JOURNEY, ARM)]
    # Each file boots up to four hosts. More files at a time would only wait for the processors.
    return {**split("hosts", [*PYTEST, "-n", "3"], files, 4), "arm": [*PYTEST, ARM]}


def drill_parts() -> Parts:
    on_containers = [drill.name for group in table.GROUPS.values() for drill in group]
    on_machine = [drill.name for group in machine_table.GROUPS.values() for drill in group]
    on_machine.remove(LONGEST_DRILL)
    return {
        **split("drills", DRILLS, on_containers, 7),
        **split("machine-drills", DRILLS, on_machine, 4),
        f"machine-drills-{LONGEST_DRILL}": [*DRILLS, LONGEST_DRILL],
    }


def soak_parts() -> Parts:
    long_files = files_matching("tests/fleet/test_*_soak.py")
    fleet_files = [file for file in files_matching("tests/fleet/test_*.py") if file not in long_files]
    elsewhere = [f"--ignore=tests/{folder}" for folder in ("fleet", "hosts", "sim")]
    parts = {
        "soak-properties": [*SOAK, "-n", "2", "-m", "(hypothesis or seeded) and not soak"],
        "soak-units": [*SOAK, "-n", "2", "-m", "soak", *elsewhere],
        **split(
            "soak-simulators", [*SOAK, "-n", "2", "-m", "soak"], files_matching("tests/sim/test_*.py"), 3
        ),
        **split("soak-agents", [*SOAK, "-n", "3", "-m", "soak"], fleet_files, 2),
    }
    for file in long_files:
        subject = Path(file).stem.removeprefix("test_").removesuffix("_soak")
        parts[f"soak-{subject}"] = [*SOAK, file]
    return parts


def all_parts() -> Parts:
    alone = [*PYTEST, "-n", "4", "-p", "tests.alone", "-m", "not soak"]
    return {
        "python-3.11": [".ci/python", "3.11"],
        "python-3.14": [".ci/python", "3.14"],
        "newest": [".ci/newest"],
        "packages": [".ci/distcheck"],
        "alone-agents": [*alone, "tests/fleet"],
        "alone-others": [*alone, "--ignore=tests/fleet"],
        **host_parts(),
        **drill_parts(),
        **soak_parts(),
    }


def select(parts: Parts, names: Iterable[str]) -> Parts:
    """Returns the parts with these names. `hosts` also selects `hosts-1`. Exits for an unknown name."""
    selected: Parts = {}
    for name in names:
        matches = {part: command for part, command in parts.items() if f"{part}-".startswith(f"{name}-")}
        if not matches:
            sys.exit(f"release-check: {name}: no such part; `make release-check PART=list` lists them")
        selected |= matches
    return selected


def clean_commit() -> str | None:
    """Returns the id of HEAD, or None if the checkout has changes, so that a result says nothing about that commit."""

    def git(*words: str) -> str:
        return subprocess.run(["git", *words], cwd=ROOT, capture_output=True, text=True).stdout.strip()

    return None if git("status", "--porcelain") else git("rev-parse", "HEAD") or None


def passed_parts(commit: str | None) -> list[str]:
    record = PASSED / str(commit)
    return record.read_text().split() if record.exists() else []


def run_part(name: str, command: list[str]) -> bool:
    """Runs one part, and records that it has passed. Returns False if it fails."""
    print(f"--- {name}: {shlex.join(command)}", flush=True)
    commit = clean_commit()
    began_s = time.monotonic()
    environment = os.environ | {"CI": "1"}  # a missing program fails its tests instead of skipping them
    has_passed = subprocess.run(command, cwd=ROOT, env=environment).returncode == 0
    minutes = (time.monotonic() - began_s) / 60
    print(f"--- {name}: {'passed' if has_passed else 'FAILED'} in {minutes:.1f} min", flush=True)

    if commit is None or commit != clean_commit():
        print("The checkout has changes, so this result isn't recorded.")
    else:
        others = [part for part in passed_parts(commit) if part != name]
        PASSED.mkdir(parents=True, exist_ok=True)
        (PASSED / commit).write_text("\n".join([*others, name] if has_passed else others))
    return has_passed


def main(parts: Parts, names: Sequence[str]) -> int:
    passed = passed_parts(clean_commit())
    if list(names) == ["list"]:
        for name in parts:
            print(f"{name:32}{'passed' if name in passed else 'to do'}")
        return 0

    pending = {name: command for name, command in parts.items() if name not in passed}
    chosen = select(parts, names) if names else pending
    failed = [name for name, command in chosen.items() if not run_part(name, command)]
    done = set(passed_parts(clean_commit())) & parts.keys()
    print(f"{len(done)} of {len(parts)} parts have passed on this commit")
    if failed:
        print(f"failed: {', '.join(failed)}")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main(all_parts(), sys.argv[1:]))
