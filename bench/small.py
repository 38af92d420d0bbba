"""Cost of an agent on a small machine: one core and 512 MB, with five programs that each write a line a second."""

import contextlib
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

from agent.programs.supervisor.orphans import end_orphans
from bench.daemons import pid_in
from bench.figures import Figure
from bench.fleet import BIN, MESH, Hangar, end, environment
from bench.idle import memory_mb, run_time_s

PROGRAMS = 5
REST_S = 60.0
WINDOW_S = 300.0
CGROUPS = Path("/sys/fs/cgroup")
LIMITS_1 = {"cpu/{}/cpu.cfs_quota_us": "100000", "memory/{}/memory.limit_in_bytes": "512M"}
LIMITS_2 = {"{}/cpu.max": "100000 100000", "{}/memory.max": "512M"}
"""Files of a control group with their limits, for both versions. A period has 100,000 µs."""
ENTRY = (
    '[[daemon]]\nname = "p{}"\ncommand = ["sh", "-c", "while sleep 1; do date; done"]\non = "node=small"\n'
)


def measure(hangar: Hangar) -> Iterator[Figure]:
    fleet = hangar.empty()
    agents = [fleet.start(name) for name in ("one", "two", "small")]
    small = agents[-1].pid
    with limited(small) as limits:
        if not limits:
            print("  no control group can be made here: without limits", file=sys.stderr)
        fleet.settled()
        spec = Path(str(fleet.home.root)) / "fleet.toml"
        spec.write_text("".join(ENTRY.format(number) for number in range(PROGRAMS)))
        words = [str(BIN / "qd"), "apply", str(spec), "--home", str(fleet.home.root), "--yes"]
        place = fleet.home.state / MESH / "small" / "daemons"
        try:
            subprocess.run(words, env=environment(fleet.home), check=True, capture_output=True, timeout=60)
            fleet.wait(lambda: all(pid_in(place / f"p{n}") for n in range(PROGRAMS)), "all run", 60)
            time.sleep(REST_S if not hangar.quick else 1)
            before, began = run_time_s(small), time.monotonic()
            time.sleep(WINDOW_S if not hangar.quick else 5)
            share = (run_time_s(small) - before) / (time.monotonic() - began)
            size = memory_mb(small)
        finally:
            end([agent.process for agent in agents], 45)
            end_orphans(fleet.home.state)
    note = f"{PROGRAMS} programs that write a line a second; {limits or 'no limits'}"
    yield Figure("small machine: processor time of the agent", "s an hour", [3600 * share], note=note)
    yield Figure("small machine: RSS of the agent", "MB", [size["Rss"]], note=note)
    yield Figure("small machine: private memory of the agent", "MB", [size["Private"]], note=note)


@contextlib.contextmanager
def limited(pid: int) -> Iterator[str]:
    """Puts a process into a control group of its own and returns the limits; empty if none can be made."""
    version_2 = (CGROUPS / "cgroup.controllers").exists()
    files = {
        CGROUPS / name.format(f"qd-bench-{pid}"): value
        for name, value in (LIMITS_2 if version_2 else LIMITS_1).items()
    }
    groups = {file.parent for file in files}
    try:
        for group in groups:
            group.mkdir()
        for file, value in files.items():
            file.write_text(value)
        for group in groups:
            (group / "cgroup.procs").write_text(str(pid))
        made = "one core, 512 MB"
    except OSError:
        made = ""
    try:
        yield made
    finally:
        for group in groups:
            with contextlib.suppress(OSError):
                group.rmdir()
