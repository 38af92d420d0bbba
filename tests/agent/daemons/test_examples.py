"""Tests of `examples/`: the daemons of `fleet.toml` run unchanged from any folder, and so do the programs beside it."""

import asyncio
import re
import tomllib
from pathlib import Path

import msgspec
import pytest

from agent.daemons.daemon_controls import BackpressureOn, DrainStart
from agent.spec.parser import read_spec
from agent.spec.spec_file import DaemonSpec
from tests.agent.programs.supervisor.supervisor_fixture import install_class, supervised
from tests.free_port import free_port
from tests.needs import needs

pytestmark = pytest.mark.real_time

EXAMPLES = Path(__file__).parents[3] / "examples"
TEXT = (EXAMPLES / "fleet.toml").read_text()
FLEET = {daemon.name: daemon for daemon in read_spec(TEXT).daemon}
COMMENTED = TEXT[TEXT.index("# [[daemon]]") :]
"""The daemon that needs a copied file. Its lines are comments until an administrator has copied that."""


@pytest.fixture(autouse=True)
def host(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Gives the daemons the folder and environment of a host without a checkout."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PATH", "/usr/local/bin:/usr/bin:/bin")
    monkeypatch.delenv("VIRTUAL_ENV", raising=False)


async def play(folder: Path, spec: DaemonSpec, says: str, *, drained: str = "") -> list[str]:
    """Runs a daemon until `says` is its health, status or output, then stops it. Returns its output."""
    name = spec.name
    async with supervised(folder, spec) as harness:
        await harness.supervisor.start(name)
        await harness.wait_for_event("started", name)
        if drained:
            harness.supervisor.send_control(DrainStart(5000))
            assert (await harness.wait_for_event("health", name)).reason == drained
        if says:
            await harness.wait_for_line(says, name)
        await harness.supervisor.stop(name, 5_000)
        assert (await harness.wait_for_event("exited_cleanly", name)).reason == ""
        assert harness.failures == []
        return harness.lines(name)


@pytest.mark.parametrize("name", ["web", pytest.param("disk-watch", marks=needs("systemd-notify"))])
def test_daemon_of_the_example_spec_becomes_ready_and_stops(name: str, tmp_path: Path) -> None:
    command = [word.replace("18080", str(free_port())) for word in FLEET[name].command or ()]
    spec = msgspec.structs.replace(FLEET[name], command=command)
    assert not [line for line in asyncio.run(play(tmp_path, spec, "")) if "rror" in line]


def test_example_program_runs_by_the_commented_lines_once_it_was_copied(tmp_path: Path) -> None:
    (daemon,) = read_spec(re.sub("^# ?", "", COMMENTED, flags=re.M)).daemon
    assert daemon.command is not None and "/srv/counter.py" in daemon.command[-1]
    (tmp_path / "counter.py").write_bytes((EXAMPLES / "counter.py").read_bytes())
    command = [word.replace("/srv/counter.py", str(tmp_path / "counter.py")) for word in daemon.command]
    spec = DaemonSpec(name="counter", command=command, readiness=daemon.readiness)
    assert asyncio.run(play(tmp_path / "place", spec, "counting on from 0"))[-1] == "stopped at 1"


@needs("systemd-notify")
def test_example_script_reports_a_drain(tmp_path: Path) -> None:
    control = '[daemon.control]\ndrain_start = "SIGUSR1"\ndrain_finish = "SIGUSR2"\n'
    head = f'[[daemon]]\nname = "beacon"\ncommand = ["sh", "{EXAMPLES}/beacon.sh"]\nreadiness = "sd_notify"\n'
    (daemon,) = read_spec(head + control).daemon
    assert asyncio.run(play(tmp_path, daemon, "", drained="drained"))[-1] == "beacon out"


def test_example_class_started_by_entry_point_runs_and_stops(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    project = tomllib.loads((EXAMPLES / "pyproject.toml").read_text())["project"]
    assert project["entry-points"] == {"quarterdeck.daemons": {"counter": "counter:Counter"}}
    code = (EXAMPLES / "counter.py").read_text().replace("class Counter", "class Inner")
    install_class(tmp_path / "site", code.replace("Counter()", "Inner()"), monkeypatch)

    async def run() -> None:
        async with supervised(tmp_path / "place", DaemonSpec(name="d", entry_point="inner")) as harness:
            for run in range(2):
                harness.events.clear()
                await harness.supervisor.start("d")
                await harness.wait_for_event("started")
                harness.supervisor.send_control(BackpressureOn(0.5))
                assert (await harness.wait_for_event("health")).reason == "slowed by backpressure"
                await harness.supervisor.stop("d", 5_000)
                assert (await harness.wait_for_event("exited_cleanly")).reason == ""
                assert f"counting on from {run}" in harness.lines()
            assert harness.failures == []

    asyncio.run(run())
