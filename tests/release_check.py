"""`make release-check`: runs the parts of the release check, and records the commit on which each has last passed.

Without arguments, it runs the parts of the gate that haven't passed on this commit. `rotation` runs the other parts,
first those that passed longest ago. Exits with 1 if a part fails.

python -m tests.release_check [list | rotation | PART or PREFIX …]
"""

import json
import os
import shlex
import subprocess
import sys
import time
from collections.abc import Iterable, Sequence
from datetime import UTC, datetime
from pathlib import Path

from tests.drills import machine_table, table

ROOT = Path(__file__).resolve().parents[1]
RECORD = "tests/release_check.json"
"""The commit on which each part has last passed, and the time of that run."""
JOURNEY = "tests/hosts/test_journey.py"
"""The host test that CI runs."""
UPGRADE = "tests/hosts/test_upgrade.py"
ARM = "tests/hosts/test_arm.py"
PYTEST = [sys.executable, "-m", "pytest", "--dist", "loadfile"]
SOAK = [*PYTEST, "--hypothesis-profile=soak", "--timeout=3600"]
DRILLS = [sys.executable, "-m", "tests.drills"]
LONGEST_DRILL = "zfs-loses-data"

Parts = dict[str, list[str]]
"""Command lines by the name of their part."""

GATE: Parts = {
    "ci": [".ci/run"],
    "test-all": ["make", "test-all"],
    "packages": [".ci/distcheck"],
    "upgrade": [*PYTEST, UPGRADE],
}
"""The parts that must pass on the commit of a release."""


def files_matching(pattern: str) -> list[str]:
    return sorted(str(path.relative_to(ROOT)) for path in ROOT.glob(pattern))


def split(name: str, command: list[str], arguments: Sequence[str], count: int) -> Parts:
    """Returns `count` parts that share the arguments."""
    return {f"{name}-{number + 1}": [*command, *arguments[number::count]] for number in range(count)}


def host_parts() -> Parts:
    files = [file for file in files_matching("tests/hosts/test_*.py") if file not in (JOURNEY, UPGRADE, ARM)]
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
        **GATE,
        "newest": [".ci/newest"],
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
    """Returns the last commit that changed more than the record. None if the checkout has other changes, so that a result
    says nothing about that commit."""

    def git(*words: str) -> str:
        argv = ["git", *words, "--", ".", f":!{RECORD}"]
        return subprocess.run(argv, cwd=ROOT, capture_output=True, text=True).stdout.strip()

    return None if git("status", "--porcelain") else git("log", "-1", "--format=%H") or None


def last_passes() -> dict[str, dict[str, str]]:
    return json.loads((ROOT / RECORD).read_text())


def passed_on(commit: str | None) -> set[str]:
    return {name for name, last in last_passes().items() if last["commit"] == commit}


def record_result(name: str, commit: str, has_passed: bool) -> None:
    passes = last_passes()
    if has_passed:
        passes[name] = {"commit": commit, "at": datetime.now(UTC).isoformat(timespec="seconds")}
    elif name in passed_on(commit):
        del passes[name]
    (ROOT / RECORD).write_text(json.dumps(passes, indent=1, sort_keys=True) + "\n")


def run_part(name: str, command: list[str]) -> bool:
    """Runs one part, and records the result. Returns False if it fails."""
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
        record_result(name, commit, has_passed)
    return has_passed


def rotation(parts: Parts) -> list[str]:
    """Returns the names of the parts outside the gate: first those that have never passed, then the oldest passes."""
    passes = last_passes()
    return sorted(
        (name for name in parts if name not in GATE), key=lambda name: passes.get(name, {}).get("at", "")
    )


def print_list(parts: Parts) -> None:
    passes = last_passes()
    for title, names in (("gate", GATE), ("rotation", rotation(parts))):
        print(f"{title}:")
        for name in names:
            last = passes.get(name)
            print(
                f"  {name:32}{f'passed on {last["commit"]:.9} at {last["at"]}' if last else 'no pass recorded'}"
            )


def main(parts: Parts, names: Sequence[str]) -> int:
    if list(names) == ["list"]:
        print_list(parts)
        return 0

    if list(names) in ([], ["rotation"]):
        passed = passed_on(clean_commit())
        chosen = {name: parts[name] for name in (rotation(parts) if names else GATE) if name not in passed}
    else:
        chosen = select(parts, names)
    failed = [name for name, command in chosen.items() if not run_part(name, command)]
    done = passed_on(clean_commit()) & GATE.keys()
    print(f"{len(done)} of the gate's {len(GATE)} parts have passed on this commit")
    if failed:
        print(f"failed: {', '.join(failed)}")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main(all_parts(), sys.argv[1:]))
