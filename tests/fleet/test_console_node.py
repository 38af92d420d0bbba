"""The node that `qd console` starts gives the mesh no access to the operator's machine."""

import asyncio
import contextlib
import json
import subprocess
from collections.abc import Iterator
from dataclasses import dataclass

import pytest

from agent.protocol.api.operations import TargetRequest
from agent.protocol.api.sshd import CONNECT, SSHD
from agent.system.home import Home, RunEntry
from agent.system.home.hanging import kill_and_restart
from discovery.errors import LocalError, Refused
from tests.fleet.harness import Fleet
from tests.fleet.test_ssh_console import ssh_command
from tests.needs import needs
from tests.waiting import wait_until
from tui.client.attach import attach
from tui.client.local.console_node import ConsoleNode

pytestmark = pytest.mark.fleet

SPEC = """
[[daemon]]
name = "everywhere"
command = ["sleep", "1000"]
on = "node=*"
all = true

[[daemon]]
name = "three"
command = ["sleep", "1000"]
on = "node=*"
count = 3

[[check]]
name = "port"
url = "tcp://{addr}"
on = "node=*"
every = "2s"

[[check]]
name = "plugin"
command = ["true"]
on = "node=*"
every = "2s"

[[patch]]
name = "yearly"
schedule = "0 3 29 2 *"
timezone = "UTC"
on = "node=*"

[[alert]]
name = "program"
when = "fleet state:draining"
run = ["true"]
"""


@dataclass
class Desk:
    """A mesh with the host `web`, the permanent console `wall`, and the node of an open console."""

    fleet: Fleet
    node: ConsoleNode
    name: str

    def entry(self) -> RunEntry:
        return next(entry for entry in self.node.home.running() if entry.name == self.name)

    def qd(self, line: str, via: str = "web") -> subprocess.CompletedProcess[str]:
        """Runs a command line in which CONSOLE, ADDR and HOME stand for the node, the host's address and the home."""
        values = {
            "CONSOLE": self.name,
            "ADDR": self.fleet.addr(self.fleet.agents["web"]),
            "HOME": self.fleet.home,
        }
        line = f"{line.partition(' ')[0]} --via {via} {line.partition(' ')[2]}"
        for placeholder, value in values.items():
            line = line.replace(placeholder, str(value))
        return self.fleet.qd(*line.split())


@contextlib.contextmanager
def open_console(fleet: Fleet) -> Iterator[Desk]:
    """Starts the node as `qd console` does, and stops it afterwards."""
    node = ConsoleNode(Home.open(fleet.home), "alpha")

    async def connect() -> str:
        async with await node.connect() as client:
            return client.name

    try:
        with pytest.MonkeyPatch.context() as patch:
            for key, value in {**fleet.env, "QD_BIND": "127.0.0.1"}.items():
                patch.setenv(key, value)
            name = asyncio.run(connect())
        yield Desk(fleet, node, name)
    finally:
        asyncio.run(node.stop())


@pytest.fixture(scope="module")
def desk(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Desk]:
    with Fleet(tmp_path_factory.mktemp("home")) as fleet:
        fleet.init()
        web = fleet.agent("web").start()
        wall = fleet.agent("wall", kind="console").start()
        fleet.converged([web, wall])
        (fleet.home / "spec.toml").write_text(SPEC.format(addr=fleet.addr(web)))
        applied = fleet.qd("apply", str(fleet.home / "spec.toml"), "--yes", "--via", "web")
        assert applied.returncode == 0, applied.stderr
        with open_console(fleet) as desk:
            wait_until(
                lambda: fleet.rows(web).get(desk.name, {}).get("state") in ("alive", "degraded"),
                "the console has joined",
            )
            wait_until(lambda: "plugin" in desk.qd("apply --show", "CONSOLE").stdout, "it has the spec")
            yield desk


@pytest.mark.parametrize("via", ["web", "CONSOLE"])
@pytest.mark.parametrize(
    "line",
    [
        "run CONSOLE -- touch HOME/written",
        "run --confirm 5s --undo true CONSOLE -- touch HOME/written",
        "run --rolling CONSOLE -- touch HOME/written",
        "copy HOME/spec.toml CONSOLE:HOME/written",
        "start CONSOLE/no-such-service",
        "stop CONSOLE/no-such-service",
        "restart CONSOLE/no-such-service",
        "logs CONSOLE/journal",
        "logs CONSOLE/everywhere",
        "top CONSOLE",
    ],
)
def test_command_that_reaches_into_the_machine_is_refused(desk: Desk, line: str, via: str) -> None:
    done = desk.qd(line, via)
    assert "is the node of an operator's console" in done.stdout + done.stderr
    assert done.returncode == 4, done.stderr
    assert "operators grant" not in done.stderr
    assert not (desk.fleet.home / "written").exists()


def test_refused_command_is_in_the_audit(desk: Desk) -> None:
    assert desk.qd("run CONSOLE -- true").returncode == 4

    def results() -> set[str]:
        rows = json.loads(desk.qd("audit --json").stdout)
        return {row["result"] for row in rows if (row["op"], row["target"]) == ("run", desk.name)}

    assert wait_until(results, "the op in the audit") == {"refused"}


@pytest.mark.parametrize("via", ["web", "CONSOLE"])
def test_connection_to_its_sshd_is_refused(desk: Desk, via: str) -> None:
    target = TargetRequest(target=desk.fleet.rows("web")[desk.name]["id"])

    async def codes() -> list[str]:
        async with await attach(desk.node.home, via.replace("CONSOLE", desk.name)) as client:
            with pytest.raises(Refused) as key_refusal:
                await client.ask(SSHD, target)
            with pytest.raises(Refused) as tunnel_refusal:
                await client.link.tunnel(CONNECT, target)
        return [key_refusal.value.code, tunnel_refusal.value.code]

    assert asyncio.run(codes()) == ["console", "console"]


@needs("ssh")
def test_console_over_ssh_is_refused(desk: Desk) -> None:
    command = ssh_command(desk.fleet.agents["web"])
    command[command.index("-p") + 1] = str(desk.entry().host_port[1])
    done = subprocess.run([*command, "nodes"], input="", capture_output=True, text=True, timeout=60)
    assert done.returncode != 0
    assert "doesn't open ssh sessions" in done.stdout + done.stderr


@pytest.mark.parametrize(
    "line",
    [
        "run --json state:alive,degraded -- true",
        "run --json !kind:gateway -- true",
        "run --json --rolling --settle 0 kind:compute,console -- true",
        "copy --json HOME/spec.toml kind:compute,console:HOME/copied",
        "top --json state:alive,degraded",
    ],
)
def test_filter_skips_the_node(desk: Desk, line: str) -> None:
    done = desk.qd(line)
    assert done.returncode == 0, done.stderr
    nodes = {row["node"] for row in json.loads(done.stdout)}
    assert nodes and nodes <= {"web", "wall"}
    assert desk.name not in done.stderr


def test_spec_runs_nothing_there_and_misses_nothing(desk: Desk) -> None:
    def daemons() -> set[tuple[str, str | None]]:
        return {(row["name"], row["node"]) for row in json.loads(desk.qd("daemons --all --json").stdout)}

    placed = {(daemon, node) for daemon in ("everywhere", "three") for node in ("web", "wall")}
    wait_until(
        lambda: daemons() == {*placed, ("three", None)}, lambda: f"the daemons are placed: {daemons()}"
    )

    def checks() -> set[tuple[str, str]]:
        return {(row["name"], row["state"]) for row in json.loads(desk.qd("checks --json").stdout)}

    wait_until(
        lambda: checks() == {("port", "up"), ("plugin", "up")}, lambda: f"the checks are up: {checks()}"
    )
    for check in ("port", "plugin"):
        shown = desk.qd(f"check {check} --json").stdout
        assert "web" in shown and desk.name not in shown


def test_program_of_an_alert_is_not_run_even_without_another_node(fleet: Fleet) -> None:
    written = fleet.home / "written"
    spec = fleet.home / "spec.toml"
    spec.write_text(f'[[alert]]\nname = "program"\nwhen = "fleet state:dead"\nrun = ["touch", "{written}"]\n')
    (web,) = fleet.boot("web")
    with open_console(fleet) as desk:
        web.wait("node.joined", node=desk.name)
        assert fleet.qd("apply", str(spec), "--yes", "--via", "web").returncode == 0
        wait_until(lambda: "program" in desk.qd("apply --show", "CONSOLE").stdout, "it has the spec")
        web.stop()
        done = fleet.qd("alerts", "--test", "program", "--via", desk.name)
        assert done.returncode != 0
        assert "doesn't run programs" in done.stdout + done.stderr
        assert not written.exists()


def test_node_otherwise_works_as_before(desk: Desk) -> None:
    def row() -> dict[str, object]:
        return desk.fleet.rows("web")[desk.name]

    assert (row()["restriction"], row()["max_role"], row()["cordoned"]) == ("console", "admin", False)
    for line in ("run web -- true", "logs web/everywhere", "top web", "tag CONSOLE desk=1", "cordon CONSOLE"):
        done = desk.qd(line, "CONSOLE")
        assert done.returncode == 0, (line, done.stderr)
    wait_until(lambda: row()["cordoned"], "it is cordoned")
    assert desk.qd("reach ADDR CONSOLE").returncode == 0
    assert desk.qd("uncordon CONSOLE").returncode == 0
    wait_until(lambda: not row()["cordoned"], "it is uncordoned")
    assert desk.name not in desk.qd("search sleep").stderr
    assert desk.name not in desk.qd("logs").stderr


def test_permanent_node_of_kind_console_accepts_commands(desk: Desk) -> None:
    assert desk.fleet.rows("web")["wall"]["restriction"] is None
    for line in ("run wall -- true", "top wall"):
        assert desk.qd(line).returncode == 0


def test_update_keeps_the_restriction(fleet: Fleet) -> None:
    (web,) = fleet.boot("web")
    with open_console(fleet) as desk:
        web.wait("node.joined", node=desk.name)
        updated = desk.qd("update CONSOLE --wait alive")
        assert updated.returncode == 0, updated.stderr
        assert desk.qd("run CONSOLE -- true").returncode == 4


def test_hung_node_is_not_restarted_without_its_console(desk: Desk) -> None:
    with pytest.raises(LocalError, match="close the console that started it"):
        kill_and_restart(desk.entry(), desk.node.log)
    assert desk.entry().alive()
