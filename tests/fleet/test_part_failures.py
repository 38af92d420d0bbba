"""No part takes the agent with it: a real agent has an error in each part."""

from __future__ import annotations

import os
import signal
import sys
from pathlib import Path

import pytest

from tests.fleet import broken_parts
from tests.fleet.broken_parts import BROKEN, BROKEN_ONCE, short_name
from tests.fleet.harness import Fleet, wait_for

pytestmark = pytest.mark.fleet

SPEC = """
[[daemon]]
name = "web"
on = "node=b"
command = ["sh", "-c", "echo $$ >> {pids}; exec sleep 600"]
"""


def test_agent_with_an_error_in_each_part_goes_on_shows_them_and_starts_them_again(
    fleet: Fleet, tmp_path: Path
) -> None:
    folder, spec, pids = tmp_path / "calls", tmp_path / "fleet.toml", tmp_path / "pids"
    folder.mkdir()
    pids.touch()
    spec.write_text(SPEC.format(pids=pids))
    a, b = fleet.agent("a"), fleet.agent("b", "--metrics", "0")
    b.argv = [sys.executable, "-P", broken_parts.__file__, str(folder), *b.argv[1:]]
    fleet.converged([a.start(), b.start()])

    applied = fleet.qd("apply", str(spec), "--yes", "--via", "a")
    assert applied.returncode == 0, applied.stderr
    os.kill(int(wait_for(pids.read_text, "the daemon runs")), signal.SIGKILL)
    wait_for(lambda: len(pids.read_text().split()) == 2, "the daemon runs again")
    b.wait("node.failure", source="daemon", target="web")
    cordoned = fleet.qd("cordon", "b", "--yes", "--via", "a")
    assert cordoned.returncode == 0, cordoned.stderr

    methods = BROKEN | BROKEN_ONCE
    causes = {(part, f"RuntimeError: {short_name(one)} in caf\\udce9") for one, part in methods.items()}
    for part, cause in causes:
        b.wait("node.defect", part=part, reason=f"{part}: {cause}")

    def listed() -> set[tuple[str, str]]:
        rows = fleet.qd_json("failures", "--via", "a")
        return {
            (row["target"], row["reason"]) for row in rows if (row["node"], row["source"]) == ("b", "agent")
        }

    wait_for(lambda: listed() >= causes, "each part is among the failures")
    b.wait("node.defect", part="changes", retry_ms=2000)
    assert not a.of("node.defect") and not a.of("node.evicted")

    (folder / "mended").touch()
    for method in methods:
        wait_for((folder / short_name(method)).exists, f"{method} runs again")
    b.wait("metrics.ready")
    b.signal(signal.SIGTERM)
    assert b.wait_exit() == 0
