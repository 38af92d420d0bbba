"""Tests of commands right after others: they wait for what was begun, instead of refusing."""

from pathlib import Path

import pytest

from tests.fleet.harness import Fleet
from tests.waiting import wait_until

pytestmark = pytest.mark.fleet

SPEC = """
[[chain]]
name = "notes"
replicas = 1

[[daemon]]
name = "greeter"
command = ["sh", "-c", "echo hello; exec sleep 1000"]
on = "node=b"
"""


def run_in_a_row(fleet: Fleet, *steps: tuple[tuple[str, ...], str]) -> None:
    """Runs commands without a pause, and checks what each of them prints."""
    fleet.converged([fleet.agent(name).start() for name in ("a", "b")])
    for words, printed in steps:
        done = fleet.qd(*words)
        assert done.returncode == 0 and printed in done.stdout, (words, done.stdout, done.stderr)


def test_command_after_an_apply_waits_for_what_it_began(fleet: Fleet, tmp_path: Path) -> None:
    spec, record = tmp_path / "spec.toml", tmp_path / "record"
    spec.write_text(SPEC)
    record.write_text("first\n")
    run_in_a_row(
        fleet,
        (("apply", str(spec), "--yes"), "done"),
        (("logs", "b/greeter"), ""),  # it has started, but may not have written yet
        (("append", "notes", str(record)), "done"),
        (("tail", "notes"), "first"),
    )
    wait_until(lambda: "hello" in fleet.qd("logs", "b/greeter").stdout, "its first line")


@pytest.mark.soak
def test_command_after_an_update_waits_for_the_node(fleet: Fleet, tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    run_in_a_row(
        fleet,
        (("update", "b"), "updating"),
        (("run", "b", "--", "echo", "ran"), "ran"),
        (("update", "b"), "updating"),
        (("copy", str(tmp_path / "file"), f"b:{tmp_path}/copy"), "copied to b"),
        (("update", "b"), "updating"),
        (("top", "b"), "COMMAND"),
        (("update", "b"), "updating"),
        (("logs", "b"), "updating"),
    )
