"""Commands on containers that a systemd unit manages, or whose namespaces other containers use."""

import asyncio
from collections.abc import Callable
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from agent.host.services.containers import container_control, container_owner
from agent.host.services.host_services import HostServices
from agent.host.services.service import FoundService
from agent.host.services.systemd import unit_control
from agent.mesh.access.op_interfaces import ApplyResult
from agent.operations.handlers.service_handlers import ServiceHandlers
from agent.protocol.lists.listing import Listing
from agent.protocol.lists.services import SERVICES, with_services
from agent.protocol.ops.op_args import Service
from discovery.errors import Refused, Unreachable
from tests.agent.host.services.fake_engine import ID, FakeEngine, container_engine
from tests.agent.host.services.fake_systemd import FakeSystemd, systemd
from tests.needs import needs
from tui.model.ops.service_ref import service_effect

pytestmark = [needs("dbus-daemon"), pytest.mark.real_time]
BOX = FoundService("container", "box")
UNIT = "pad.service"
LABEL = "PODMAN_SYSTEMD_UNIT"
LOST_NETWORK = "loader lost the network of box; run `qd restart n1/loader` once box runs again"


class Host:
    """A fake engine with the container `box`, a fake systemd, and the agent's view of both."""

    def __init__(self, engine: FakeEngine, manager: FakeSystemd) -> None:
        self.engine = engine
        self.systemd = manager
        self.services = HostServices({"node": "n1"}, daemons=list, adopted=dict, stopped_by=lambda name: None)

    def add_unit(self, command: str, active: str = "active", **properties: Any) -> None:
        argv = command.split()
        properties.setdefault("MainPID", 0)
        self.systemd.add(UNIT, active, ExecStart=[[argv[0], argv, False, *[0] * 7]], **properties)

    def add_quadlet(self, active: str = "active") -> None:
        self.engine.labels[LABEL] = UNIT
        self.add_unit("/opt/wrapper", active)

    def add_loader(self, **config: str) -> dict[str, Any]:
        loader = {
            "Id": "cd" * 32,
            "Name": "/loader",
            "State": {"Status": "running", "Pid": 9},
            "HostConfig": config,
        }
        self.engine.others["cd" * 32] = loader
        return loader

    async def restart_adopted(self) -> ApplyResult:
        """Restarts the daemon `vpn`, which adopts `box`."""
        engine = Mock(op_lock=asyncio.Lock())
        engine.daemons.names.return_value = ["vpn"]
        engine.adoption.of.return_value = Mock(name_on_host=(BOX.kind, BOX.name), waits_for_timer=False)
        daemons = Mock(
            apply=AsyncMock(return_value=ApplyResult("accepted", "restarting", "vpn is restarting"))
        )
        op = Mock(verb="restart", args_as=lambda _: Service("vpn"))
        return await ServiceHandlers(daemons, engine, self.services).handlers()["restart"].apply(op, "ann")


@pytest.fixture
def run(socket_folder: Path, monkeypatch: pytest.MonkeyPatch) -> Callable:
    monkeypatch.setattr(container_control, "START_CHECK_S", 0)
    monkeypatch.setattr(unit_control, "START_CHECK_S", 0)
    monkeypatch.setattr(unit_control, "last_crash", AsyncMock(return_value=None))
    monkeypatch.setattr("os.geteuid", lambda: 0)

    async def main(scenario: Callable) -> None:
        async with (
            container_engine(socket_folder, monkeypatch) as engine,
            systemd(socket_folder) as (manager, address),
        ):
            monkeypatch.setenv("DBUS_SYSTEM_BUS_ADDRESS", address)
            await scenario(Host(engine, manager))

    return lambda scenario: asyncio.run(main(scenario))


@pytest.mark.parametrize(
    ("verb", "state"), [("start", "running"), ("stop", "stopped"), ("restart", "running")]
)
def test_quadlet_is_controlled_through_its_unit(run: Callable, verb: str, state: str) -> None:
    async def scenario(host: Host) -> None:
        host.add_quadlet("inactive" if verb == "start" else "active")
        if verb == "start":
            host.engine.ends(0)
        outcome = await host.services.control(verb, BOX)
        assert outcome[:2] == ("done", state)
        assert ("`qd start n1/pad.service`" in outcome[2]) == (verb == "stop")
        assert host.systemd.asked == [(verb, UNIT)]
        assert host.engine.asked == []

    run(scenario)


@pytest.mark.parametrize(
    ("command", "properties", "is_managed"),
    [
        ("/usr/bin/podman run --rm --name box image", {}, True),
        ("podman container run --name=box image", {}, True),
        ("podman start -a box", {}, True),
        (f"podman start {ID}", {"Type": "forking"}, True),
        ("podman run --name ${NAME} image", {"MainPID": 5}, True),
        ("podman run --name other image --name box", {}, False),
        ("podman run box", {}, False),
        ("podman start box other", {}, False),
        ("podman exec box worker", {}, False),
        ("docker start -a box", {}, False),
        ("podman start box", {"Type": "oneshot"}, False),
        ("podman start -a box", {"active": "inactive"}, False),
    ],
)
def test_unit_without_a_label_is_found_by_its_command(
    run: Callable, monkeypatch: pytest.MonkeyPatch, command: str, properties: dict[str, Any], is_managed: bool
) -> None:
    expanded = command.replace("${NAME}", "box").split()
    monkeypatch.setattr(container_owner, "_read_argv", AsyncMock(return_value=expanded))

    async def scenario(host: Host) -> None:
        host.add_unit(command, **properties)
        await host.services.control("restart", BOX)
        assert host.systemd.asked == ([("restart", UNIT)] if is_managed else [])
        assert host.engine.asked == ([] if is_managed else ["restart"])

    run(scenario)


@pytest.mark.parametrize("label", ["missing.service", "podman-compose@shop.service", "pod.service"])
def test_missing_or_shared_unit_is_not_restarted(run: Callable, label: str) -> None:
    async def scenario(host: Host) -> None:
        host.engine.labels[LABEL] = label
        host.systemd.add("podman-compose@shop.service")
        host.systemd.add("pod.service")
        host.add_loader()["Config"] = {"Labels": {LABEL: "pod.service"}}
        await host.services.control("restart", BOX)
        assert host.systemd.asked == []
        assert host.engine.asked == ["restart"]

    run(scenario)


def test_quadlet_is_left_alone_if_systemd_does_not_respond(
    run: Callable, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(container_owner, "open_systemd", Mock(side_effect=Unreachable("timeout")))

    async def scenario(host: Host) -> None:
        host.add_quadlet()
        with pytest.raises(Refused, match=r"box is managed by pad\.service"):
            await host.services.control("restart", BOX)
        assert host.engine.asked == []

    run(scenario)


def test_restart_fails_if_the_container_is_removed(run: Callable, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(container_control, "inspect_container", AsyncMock(return_value=None))
    with pytest.raises(Refused, match="box did not restart: the container was removed"):
        run(lambda host: host.services.control("restart", BOX))


@pytest.mark.parametrize(
    ("verb", "config", "reason"),
    [
        ("restart", {"NetworkMode": f"container:{ID}"}, "box is running; restarted loader too"),
        ("stop", {"NetworkMode": "container:box"}, f"box is stopped; {LOST_NETWORK}"),
        (
            "restart",
            {"PidMode": f"container:{ID}"},
            "box is running; restarted loader too",
        ),
        ("restart", {"NetworkMode": "container:other"}, None),
        ("restart", {"NetworkMode": "box"}, None),
        ("start", {"NetworkMode": "container:box"}, "box is already running"),
    ],
)
def test_dependents_are_restarted_or_named(
    run: Callable, verb: str, config: dict[str, str], reason: str | None
) -> None:
    async def scenario(host: Host) -> None:
        host.add_loader(**config)
        assert (await host.services.control(verb, BOX))[2] == reason

    run(scenario)


def test_dependent_that_is_stopped_or_has_restarted_is_not_named(run: Callable) -> None:
    async def scenario(host: Host) -> None:
        state = host.add_loader(NetworkMode="container:box")["State"]
        host.engine.tell = lambda *_, **__: state.update(Pid=10)
        assert (await host.services.control("restart", BOX))[2] is None
        host.engine.tell = Mock()
        state.update(Status="exited", Pid=0)
        assert (await host.services.control("restart", BOX))[2] is None

    run(scenario)


def test_removed_dependent_is_named_with_its_unit(run: Callable) -> None:
    async def scenario(host: Host) -> None:
        host.add_loader(NetworkMode="container:box")["Config"] = {"Labels": {LABEL: "loader.service"}}
        host.engine.tell = lambda *_, **__: host.engine.others.clear()
        reason = (await host.services.control("stop", BOX))[2]
        assert reason == "box is stopped; loader stopped too (`qd start n1/loader.service` starts it)"

    run(scenario)


def test_restart_says_when_dependents_are_unknown(run: Callable, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(container_control, "inspect_all", AsyncMock(side_effect=Unreachable("timeout")))

    async def scenario(host: Host) -> None:
        assert "could not be listed" in (await host.services.control("restart", BOX))[2]
        assert host.engine.asked == ["restart"]

    run(scenario)


def test_forecast_names_dependents(run: Callable) -> None:
    async def scenario(host: Host) -> None:
        host.add_loader(NetworkMode="container:box")
        box, loader = (await host.services.services(True, usage=False)).rows
        box["dependents"] = list(box["dependents"])  # as it is decoded from the wire
        daemons = Listing(rows=[{"name": "vpn", "state": "running"}])
        (adopter,) = with_services(daemons, [{**box, "wanted_as": "vpn"}]).rows
        for row in SERVICES.decode([box, adopter]):
            assert "restarts; so does loader" in service_effect("restart", row)
            assert "loader will lose its network" in service_effect("stop", row)
            assert service_effect("start", row) == "is already running"
        assert service_effect("restart", SERVICES.row.decode(loader)) == "restarts"

    run(scenario)


def test_adopted_container_restarts_with_its_dependents_and_through_its_unit(run: Callable) -> None:
    async def scenario(host: Host) -> None:
        host.add_loader(NetworkMode="container:box")
        assert (await host.restart_adopted()).reason == "box is running; restarted loader too"
        host.add_quadlet()
        assert (await host.restart_adopted()).result == "done"
        assert host.systemd.asked == [("restart", UNIT)]

    run(scenario)
