"""A host whose disk doesn't respond keeps gossiping, accepts links and sends notifications."""

from __future__ import annotations

import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.fleet.alert_receiver import AlertReceiver
from tests.fleet.harness import Agent, Fleet
from tests.fleet.test_alerts import apply_alert, notifying_node
from tests.needs import needs
from tests.waiting import wait_until

pytestmark = [pytest.mark.fleet, needs("cc")]

TALKER = '[[daemon]]\nname = "talker"\nall = true\ncommand = ["sh", "-c", "while echo hello; do sleep 0.2; done"]\n'


class Disks:
    """Starts agents whose disks a test can stop."""

    def __init__(self, fleet: Fleet, folder: Path) -> None:
        self._fleet = fleet
        self._folder = folder
        self._library = folder / "stuck_disk.so"
        source = Path(__file__).with_name("stuck_disk.c")
        subprocess.run(["cc", "-shared", "-fPIC", "-o", self._library, source, "-ldl"], check=True)

    def boot(self, *names: str, flags: tuple[str, ...] = ()) -> list[Agent]:
        agents = [self._fleet.agent(name, *flags) for name in names]
        for agent in agents:
            agent.env["LD_PRELOAD"] = str(self._library)
            agent.env["STUCK_DISK_FLAG"] = str(self._flag(agent))
            agent.env["PYTHONDONTWRITEBYTECODE"] = "1"
            agent.start()
        self._fleet.converged(agents)
        return agents

    def stop(self, agent: Agent) -> None:
        self._flag(agent).touch()

    def resume_all(self) -> None:
        for agent in self._fleet.agents.values():
            self._flag(agent).unlink(missing_ok=True)

    def _flag(self, agent: Agent) -> Path:
        return self._folder / f"{agent.name}.stuck"


@pytest.fixture
def disks(fleet: Fleet, tmp_path: Path) -> Iterator[Disks]:
    disks = Disks(fleet, tmp_path)
    yield disks
    disks.resume_all()


def make_refute(fleet: Fleet, agent: Agent, observer: Agent) -> int:
    """Freezes an agent until it is suspected, and returns the incarnation with which it refutes that."""
    agent.signal(signal.SIGSTOP)
    wait_until(lambda: fleet.rows(observer)[agent.name]["suspect"], "the suspicion")
    agent.signal(signal.SIGCONT)
    wait_until(lambda: not fleet.rows(observer)[agent.name]["suspect"], "the refutation")
    return int(fleet.rows(observer)[agent.name]["incarnation"])


def test_stuck_disk_refutes_and_rejoins_after_losing_its_incarnation(fleet: Fleet, disks: Disks) -> None:
    stuck, observer = disks.boot("a", "b", flags=("--suspicion-ms", "60000"))
    disks.stop(stuck)
    first = make_refute(fleet, stuck, observer)
    second = make_refute(fleet, stuck, observer)
    assert second > first
    assert not observer.of("node.changed", node="a", to="dead")

    stuck.signal(signal.SIGKILL)  # like a power cut, this loses both incarnations
    stuck.wait_exit()
    disks.resume_all()
    stuck.start()

    def is_back() -> bool:
        row = fleet.rows(observer)["a"]
        return row["state"] in ("alive", "degraded") and row["incarnation"] > second

    wait_until(is_back, "the new process has taken a higher incarnation")


def test_stuck_disk_of_alert_sender_keeps_links_and_notifications(fleet: Fleet, disks: Disks) -> None:
    with AlertReceiver() as receiver:
        agents = disks.boot("a", "b", "c")
        apply_alert(fleet, receiver.url, more=TALKER)
        for agent in agents:
            agent.wait("daemon.started", daemon="talker")
        sender = notifying_node(fleet, receiver)
        victim, observer = (agent for agent in agents if agent is not sender)

        disks.stop(sender)
        victim.signal(signal.SIGKILL)
        receiver.wait(f"{victim.name} is dead")
        victim.start()
        receiver.wait(f"{victim.name} is back", "over")
        wait_until(lambda: len(sender.of("alert.told")) == 2, "both notifications came from the stuck host")
        assert victim.name in fleet.rows(sender), "a new link is accepted"
        assert not observer.of("node.changed", node=sender.name, to="dead")

        disks.resume_all()
        wait_until(
            lambda: [row["state"] for row in fleet.qd_json("alerts", "--via", observer.name)] == ["over"],
            "the records have reached another node",
        )
        assert not receiver.duplicates()
