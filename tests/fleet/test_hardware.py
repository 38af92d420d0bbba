"""`qd hardware`, `qd top --at` and `qd history NODE/NAME` with real agents."""

import re
import signal
import sys
from pathlib import Path

import pytest

from tests.agent.host.hardware.fake_host import FakeHost, ata
from tests.fleet.harness import Fleet
from tests.fleet.node_files import stored_chains
from tests.waiting import eventually, wait_until

pytestmark = pytest.mark.fleet
NOT_THE_DRIVE = ("[!/]*", "/dev/[!t]*")
"""Patterns for all that this machine may have itself."""


@pytest.mark.main_path
def test_drive_whose_count_grows_is_failing_and_marks_its_node(fleet: Fleet, tmp_path: Path) -> None:
    host = FakeHost(tmp_path / "host")
    host.drives(test=ata(3))
    agent = fleet.agent("n1", *(word for pattern in NOT_THE_DRIVE for word in ("--ignore-hardware", pattern)))
    agent.env["PATH"] = f"{host.bin}:{agent.env['PATH']}"
    del agent.env["QD_IGNORE_HARDWARE"]
    agent.start().wait("node.ready")
    (row,) = fleet.qd_json("hardware", "n1", "--refresh")
    assert list(row)[:8] == ["node", "mesh", "kind", "name", "state", "reason", "temperature", "age_ms"]
    assert (row["name"], row["state"], row["temperature"]) == ("/dev/test", "ok", 34)
    host.drives(test=ata(11))
    assert "replaced sectors grew from 3 to 11" in fleet.qd("hardware", "--refresh").stdout

    @eventually
    def _() -> None:
        (node,) = fleet.qd_json("nodes")
        assert "/dev/test is failing" in (node["reason"] or "") and node["state"] == "alive"


def test_daemon_that_took_the_memory_is_named_after_the_death_of_its_node(
    fleet: Fleet, tmp_path: Path
) -> None:
    first, second = fleet.boot("n1", "n2")
    hog = "import time; held = b'x' * 700_000_000; time.sleep(600)"
    (spec := tmp_path / "fleet.toml").write_text(
        f'[[daemon]]\nname = "hog"\non = "node=n1"\ncommand = ["{sys.executable}", "-c", "{hog}"]\n'
    )
    assert fleet.qd("apply", str(spec), "--yes").returncode == 0

    def hogs(*words: str) -> list[tuple[object, ...]]:
        rows = fleet.qd_json("top", "n1", "--at", "1s", "--by", "mem", *words)
        return [(row["node"], row["pid"], row["mem_bytes"] > 6e8) for row in rows if row["service"] == "hog"]

    assert wait_until(hogs, "a minute with the daemon is recorded", 200) == [("n1", None, True)]
    wait_until(
        lambda: re.search(b"top.{1,400}hog", stored_chains(fleet, second), re.DOTALL),
        "the neighbour has that minute",
    )
    own = fleet.qd_json("history", "n1/hog", "--via", "n2")
    assert (own["service"], own["kind"], own["from_replica"], own["step_ms"]) == (
        "hog",
        "daemon",
        None,
        3_600_000,
    )
    assert own["samples"][0]["cpu"] is None
    assert max(sample["mem_most_bytes"] or 0 for sample in own["samples"]) > 6e8
    for words in (["n1/hgo"], ["n1/"], ["n1/a b"], ["n1/project:hog"], ["n1/hog", "--for", "31d"]):
        refused = fleet.qd("history", *words, "--via", "n2")
        assert (refused.returncode, refused.stderr.count("\n")) == (2, 1), refused.stderr
    first.signal(signal.SIGKILL)
    second.wait("node.changed", node="n1", to="dead")
    assert wait_until(lambda: hogs("--via", "n2"), "the copy has it") == [("n1", None, True)]
    assert "nothing was recorded" in fleet.qd("top", "n1", "--at", "3h", "--via", "n2").stderr

    # The next agent stores the hour that the killed one left, and so the neighbour gets a copy.
    restarted = fleet.agent("n1").start()
    restarted.wait("node.ready")
    wait_until(lambda: b"node.services" in stored_chains(fleet, second), "the neighbour has that hour")
    restarted.stop()
    shown = fleet.qd("history", "n1/hog", "--via", "n2")
    assert "n1/hog of alpha, from the copy of its log on n2" in shown.stdout, shown.stderr
    assert re.search(r"6\d\d\.\d MiB peak\n +1G", shown.stdout)
