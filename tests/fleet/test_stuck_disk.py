"""A host whose disk doesn't respond keeps gossiping, accepts links and sends notifications."""

import contextlib
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.fleet.alert_receiver import AlertReceiver
from tests.fleet.harness import Agent, Fleet
from tests.fleet.node_files import node_folder
from tests.fleet.test_alerts import apply_alert, notifying_node
from tests.needs import loop_disk, needs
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


@contextlib.contextmanager
def frozen(mount: Path) -> Iterator[None]:
    subprocess.run(["fsfreeze", "--freeze", mount], check=True)
    try:
        yield
    finally:
        subprocess.run(["fsfreeze", "--unfreeze", mount], check=True)


@pytest.mark.soak  # a hung device would block every `sync` of the tests that run beside this one
@needs("fsfreeze", root=True)
@pytest.mark.parametrize("fault", ["frozen file system", "hung device"])
def test_sender_on_a_real_stuck_disk_stays_alive_and_notifies(tmp_path: Path, fault: str) -> None:
    """Here even a read can block, by storing an access time or by changing a mapped file."""
    with contextlib.ExitStack() as stack:
        outer = stack.enter_context(loop_disk(tmp_path / "outer", "ext4", 600))
        inner = stack.enter_context(loop_disk(outer / "inner", "ext4", 400))
        fleet = stack.enter_context(Fleet(tmp_path / "home"))
        receiver = stack.enter_context(AlertReceiver())
        fleet.init()
        sender = fleet.agent("a")
        node_folder(fleet, sender).parent.mkdir(parents=True)
        node_folder(fleet, sender).symlink_to(inner)
        sender.start()
        fleet.converged([sender])
        victim, observer = fleet.agent("b").start(), fleet.agent("c").start()
        fleet.converged([sender, victim, observer])
        apply_alert(fleet, receiver.url, more=TALKER)
        for agent in (sender, victim, observer):
            agent.wait("daemon.started", daemon="talker")
        assert notifying_node(fleet, receiver) is sender

        with frozen(inner if fault == "frozen file system" else outer):
            fleet.qd("doctor")
            victim.signal(signal.SIGKILL)
            receiver.wait("b is dead")
            wait_until(lambda: fleet.rows(observer)["a"]["state"] == "degraded", "the stall is shown", 120)
            assert fleet.qd("audit", "--via", "a").returncode == 0
            victim.start()
            receiver.wait("b is back", "over")
        wait_until(lambda: fleet.rows(observer)["a"]["state"] == "alive", "the stall has ended")
        assert not observer.of("node.changed", node="a", to="dead")
        assert not receiver.duplicates()
