"""No part takes the agent with it: a real agent has an error in each part."""

import contextlib
import os
import shutil
import signal
import sqlite3
import sys
from pathlib import Path

import pytest

from agent.chain.journal.journal import FACTS_KEPT_ON_REKEY, HANDOVER, TAKEN_ON, read_facts
from agent.mesh.federation.federation import EPOCH_KEY
from agent.mesh.federation.known_meshes import PINS_KEY
from agent.mesh.inventory.inventory import NAME_FACT_PREFIX
from agent.operations.restore import SPEC as SPEC_FACT
from agent.operations.spec_trial import TRIAL
from tests.fleet import broken_components
from tests.fleet.broken_components import BROKEN, BROKEN_ONCE, NOT_REPEATED, WORKING, short_name
from tests.fleet.harness import Fleet
from tests.waiting import wait_until

pytestmark = pytest.mark.fleet

ODD_FACTS = (
    *FACTS_KEPT_ON_REKEY,
    HANDOVER,
    TAKEN_ON,
    TRIAL,
    EPOCH_KEY,
    PINS_KEY,
    f"{NAME_FACT_PREFIX}x",
)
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
    b.argv = [sys.executable, "-P", broken_components.__file__, str(folder), *b.argv[1:]]
    fleet.converged([a.start(), b.start()])

    applied = fleet.qd("apply", str(spec), "--yes", "--via", "a")
    assert applied.returncode == 0, applied.stderr
    os.kill(int(wait_until(pids.read_text, "the daemon runs")), signal.SIGKILL)
    wait_until(lambda: len(pids.read_text().split()) == 2, "the daemon runs again")
    b.wait("node.failure", source="daemon", target="web")
    cordoned = fleet.qd("cordon", "b", "--yes", "--via", "a")
    assert cordoned.returncode == 0, cordoned.stderr

    methods = BROKEN | BROKEN_ONCE
    causes = {(part, f"RuntimeError: {short_name(one)} in caf\\xe9") for one, part in methods.items()}
    for part, cause in causes:
        b.wait("node.defect", part=part, reason=f"{part}: {cause}")

    def listed() -> set[tuple[str, str]]:
        rows = fleet.qd_json("failures", "--via", "a")
        return {
            (row["target"], row["reason"].partition(" (at ")[0])
            for row in rows
            if (row["node"], row["source"]) == ("b", "agent")
        }

    wait_until(lambda: listed() >= causes, "each part is among the failures")
    b.wait("node.defect", part="changes", retry_ms=2000)
    assert not a.of("node.defect") and not a.of("node.evicted")

    wait_until((folder / short_name(WORKING)).exists, "the other steps of the upkeep go on")

    (folder / "mended").touch()
    for name in set(map(short_name, methods)) - NOT_REPEATED:
        wait_until((folder / name).exists, f"{name} runs again")
    b.wait("metrics.ready")
    b.signal(signal.SIGTERM)
    assert b.wait_exit() == 0


def test_agent_with_odd_stored_data_and_chains_that_fail_to_load_keeps_its_daemon(
    fleet: Fleet, tmp_path: Path
) -> None:
    spec, pids = tmp_path / "fleet.toml", tmp_path / "pids"
    pids.touch()
    spec.write_text(SPEC.format(pids=pids))
    (b,) = fleet.boot("b")
    assert fleet.qd("apply", str(spec), "--yes").returncode == 0
    pid = int(wait_until(pids.read_text, "the daemon runs"))
    (journal,) = fleet.home.glob("state/*/b/journal.db")
    wait_until(lambda: SPEC_FACT in read_facts(journal), "the node has its own copy of the spec")
    b.signal(signal.SIGKILL)
    b.wait_exit()

    odd = {*read_facts(journal), *ODD_FACTS} - {SPEC_FACT}
    with contextlib.closing(sqlite3.connect(journal)) as db, db:
        db.executemany("REPLACE INTO facts VALUES (?, '1.5')", [(key,) for key in odd])
    shutil.rmtree(journal.with_name("artifacts"))
    journal.with_name("artifacts").touch()
    b.argv = [sys.executable, "-P", broken_components.__file__, str(tmp_path), *b.argv[1:]]
    b.start().wait("spec.kept")
    b.wait("daemons.adopted", reason="web")
    (tmp_path / "mended").touch()

    def reasons() -> str:
        return "\n".join(row["reason"] for row in fleet.qd_json("failures"))

    b.wait("node.ready")
    wait_until(lambda: "artifacts: Not a directory" in reasons(), "the folder is named")
    assert f"journal fact '{TAKEN_ON}': not readable" in fleet.qd("doctor").stdout
    assert [row["pid"] for row in fleet.qd_json("daemons")] == [pid]
