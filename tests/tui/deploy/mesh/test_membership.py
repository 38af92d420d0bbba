"""Tests the mesh side of deploy and undeploy, with a mock agent and a virtual clock."""

import asyncio
import base64
import socket
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock, call

import pytest

from agent.mesh.admission.bootstrap import read_seeds
from agent.protocol.api.greet import GREET
from agent.protocol.lists.chains import CHAINS
from agent.protocol.lists.listing import Listing, Query
from agent.protocol.lists.nodes import ListedNode
from agent.protocol.lists.operators import OPERATORS
from agent.protocol.ops.operator_lines import portable_line
from agent.system.home import Home, hanging
from agent.text.quantities import YEAR_MS
from discovery.errors import Refused, Unreachable
from tests.tui.deploy.fake_fleet import do_nothing
from tests.tui.deploy.fake_host import write
from tests.tui.deploy.mesh.test_console_keys import KEY
from tests.tui.deploy.test_deploy import RECORD, inspected
from tests.virtual_clock import InlineLoop
from tui.client.dial.any_host import HostsUnreachable
from tui.deploy.mesh import membership
from tui.keys.known_agents import KnownAgents
from tui.keys.known_hosts import KnownHost, KnownHosts, SshLogin

SILENT = HostsUnreachable("silent")


def addr(number: int) -> tuple[str, int]:
    return f"192.0.2.{number}", 7420


def host(number: int, mesh: str = "lab", **fields: Any) -> KnownHost:
    return KnownHost(mesh=mesh, name=f"web-{number}", id=str(number), addr=addr(number), **fields)


def row(number: int, state: str = "alive", **fields: Any) -> dict[str, Any]:
    idle = {"kind": "compute", "cordoned": False, "maintenance": "active"}
    return {"id": str(number), "name": f"web-{number}", "state": state, **idle, **fields}


def result(outcome: str, reason: str | None = None) -> dict[str, Any]:
    return {"result": outcome, "reason": reason, "code": None}


def resolve(name: str, port: int, *_: object) -> list[Any]:
    if name == "alias":
        raise socket.gaierror
    return [(0, 0, 0, "", (name.replace("web-", "192.0.2."), port))]


class Agent:
    """A connection to web-1."""

    def __init__(self) -> None:
        self.id = "1"
        self.name = "web-1"
        self.closed = False
        self.hello: dict[str, Any] = {}
        self.rows = [row(1), row(2)]
        self.greetings: list[Any] = []
        self.act = AsyncMock(return_value=result("done"))
        self.verify_agent = AsyncMock()

    async def nodes(self, mesh: str) -> list[ListedNode]:
        return [ListedNode.decode(row) for row in self.rows]

    async def parts(self, *_: object) -> list[dict[str, Any]]:
        return [{"rows": self.rows}]

    async def ask(self, *_: object) -> dict[str, Any]:
        return {"name": "web-2", "incarnation": 7}

    async def call(self, method: object, params: object) -> None:
        assert method is GREET
        self.greetings.append(params)

    async def close(self) -> None:
        self.closed = True

    async def __aenter__(self) -> Agent:
        return self

    __aexit__ = do_nothing


class Lab:
    """The operator's machine, which has web-1 in its host list."""

    def __init__(self, folder: Path, patch: pytest.MonkeyPatch) -> None:
        self.patch = patch
        self.home = Home.open(folder)
        self.meshes = ["lab"]
        self.entries: list[Any] = []
        self.agent: Any = Agent()
        self.attach = self.mock("attach_any", self.agent)
        self.elapsed_s = 0.0
        patch.setattr(Home, "meshes", lambda _: self.meshes)
        patch.setattr(Home, "running", lambda _: self.entries)
        patch.setattr(membership, "attach_nearby", do_nothing)
        patch.setattr(membership, "POLL_INTERVAL_S", 1.0)
        patch.setattr(socket, "getaddrinfo", resolve)
        patch.setattr("os.fsync", lambda _: None)
        patch.setattr("tui.ops.sender.OpSender", lambda client, signer: client)
        self.known = KnownHosts(self.home)
        self.known.add(host(1))
        scope: Any = SimpleNamespace(
            home=self.home,
            operator_key="key",
            signer=AsyncMock(),
            options={"ssh_option": ["IdentityFile=id"]},
        )
        self.mesh = membership.MeshMembership(scope, "lab")

    def mock(self, name: str, value: object) -> AsyncMock:
        function = AsyncMock(return_value=value)
        self.patch.setattr(membership, name, function)
        return function

    def run(self, work: Any) -> Any:
        with asyncio.Runner(loop_factory=InlineLoop) as runner:
            began_s = runner.get_loop().time()
            value = runner.run(asyncio.wait_for(work, 100))
            self.elapsed_s = round(runner.get_loop().time() - began_s)
        return value

    def store_seeds(self, numbers: range) -> None:
        write(self.home.mesh_seeds_file("lab"), "".join(f"192.0.2.{number}:7420\n" for number in numbers))


@pytest.fixture
def lab(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Lab:
    return Lab(tmp_path, monkeypatch)


def running(name: str = "web-2", mesh: str = "lab", **fields: Any) -> Any:
    record = RECORD | {"name": name, "mesh": mesh, "kind": "storage"}
    found: Any = inspected(
        "ops1@web", {"sudo": True}, record=record, row={"id": "2", "addr": "192.0.2.2:7420"} | fields
    )
    found.ssh = SimpleNamespace(hostname=AsyncMock(return_value="alias"))
    return found


@pytest.mark.parametrize(
    ("sees_hosts", "error", "uses_local"), [(True, None, True), (False, None, False), (False, SILENT, True)]
)
def test_local_agent_is_preferred_if_it_sees_a_host(
    lab: Lab, sees_hosts: bool, error: Any, uses_local: bool
) -> None:
    local = Agent()
    lab.entries = [SimpleNamespace(mesh=mesh, id="own") for mesh in ("other", "lab", "lab", "lab")]
    attach = lab.mock("attach_entry", None)
    attach.side_effect = [SILENT, local]
    lab.mock("reaches_a_host", sees_hosts)
    lab.attach.side_effect = error
    assert lab.run(lab.mesh.find()) is (local if uses_local else lab.agent)
    assert attach.await_args_list == [call(lab.home, lab.entries[1], "key")] * 2
    assert local.closed != uses_local


def test_connection_is_reused_and_retried_after_its_loss(lab: Lab) -> None:
    assert lab.run(lab.mesh.find()) is lab.run(lab.mesh.find())
    lab.attach.assert_awaited_once_with(lab.home, [host(1)], "key", {"lab"}, has_partial_view=False)
    lab.run(lab.mesh.close())
    lab.attach.side_effect = [SILENT, SILENT, Agent()]
    for _ in range(2):
        with pytest.raises(HostsUnreachable):
            lab.run(lab.mesh.client())
    assert lab.run(lab.mesh.find()) and lab.mesh.failure is None


def test_silent_mesh_is_retried_only_after_one_of_its_agents_starts(lab: Lab) -> None:
    lab.attach.side_effect = [SILENT, lab.agent]
    assert lab.run(lab.mesh.find()) is None
    lab.run(lab.mesh.add_running_hosts([running(mesh="other")]))
    assert lab.run(lab.mesh.find()) is None
    lab.run(lab.mesh.add_running_hosts([running()]))
    assert lab.run(lab.mesh.find()) is lab.agent
    assert lab.attach.call_args.kwargs == {"has_partial_view": True}


def test_agent_that_starts_during_a_failed_attempt_is_tried(lab: Lab) -> None:
    async def start_and_fail(*_: object, **options: object) -> None:
        await lab.mesh.add_running_hosts([running()])
        lab.attach.side_effect = None
        raise SILENT

    lab.attach.side_effect = start_and_fail
    assert lab.run(lab.mesh.find()) is None
    assert lab.run(lab.mesh.find()) is lab.agent


@pytest.mark.parametrize(("name", "node"), [("web-1", "2"), ("web-2", "1")])
def test_running_host_replaces_the_stored_one_with_its_name_or_id(lab: Lab, name: str, node: str) -> None:
    pub = base64.b64encode(b"type" + bytes(32))
    lab.run(
        lab.mesh.add_running_hosts([running(name, id=node, pub=pub, local="127.0.0.1:7", max_role="view")])
    )
    lab.run(lab.mesh.find())
    (found,) = lab.attach.call_args.args[1]
    assert (found.name, found.id, found.kind, found.max_role) == (name, node, "storage", "view")
    assert (found.pub, found.addr, found.hostname) == (bytes(32), addr(2), "alias")
    options = (membership.with_absolute_path("IdentityFile=id"),)
    assert found.login == SshLogin(
        to="ops1@web",
        user="ops1",
        options=options,
        python="/opt/quarterdeck/current/bin/python3",
        agent=("127.0.0.1", 7),
    )


@pytest.mark.parametrize("evidence", [None, "keys", "silent host", "nearby agent"])
def test_mesh_is_unknown_only_without_evidence_that_it_exists(lab: Lab, evidence: str | None) -> None:
    lab.attach.side_effect = SILENT
    lab.meshes = ["lab" if evidence == "keys" else "other"]
    lab.mock("attach_nearby", lab.agent if evidence == "nearby agent" else None)
    if evidence != "silent host":
        lab.known.drop("1")
    assert lab.run(lab.mesh.is_unknown()) == (evidence is None)


def test_hanging_local_agent_of_the_mesh_is_reported(lab: Lab) -> None:
    lab.attach.side_effect = SILENT
    lab.mock("attach_entry", None).side_effect = SILENT
    lab.entries = [
        SimpleNamespace(mesh=mesh, id="own", hangs=hangs)
        for mesh, hangs in [("other", True), ("lab", False), ("lab", True)]
    ]
    lab.patch.setattr(hanging, "is_hanging", lambda entry: entry.hangs)
    lab.patch.setattr(hanging, "hanging_text", str)
    with pytest.raises(hanging.Hanging) as raised:
        lab.run(lab.mesh.require_usable())
    assert raised.value.entry is lab.entries[2]


def test_host_is_known_from_the_stored_list_or_the_mesh(lab: Lab) -> None:
    lab.agent.rows = [row(2)]
    lab.known.add(host(3, "other"))
    assert [lab.run(lab.mesh.has_host(f"web-{number}")) for number in (1, 2, 3)] == [True, True, False]


def test_hosts_behind_nat_are_listed_and_flagged(lab: Lab) -> None:
    lab.known.add(host(2))
    lab.agent.rows = [
        row(1),
        row(3, behind_nat=True),
        row(2, behind_nat=True),
        row(4, behind_nat=True, kind="console"),
    ]
    assert lab.run(lab.mesh.behind_nat()) == []
    lab.run(lab.mesh.find())
    assert lab.run(lab.mesh.behind_nat()) == ["web-2", "web-3"]
    assert lab.known.all() == [host(1), host(2, behind_nat=True)]


def test_operators_are_fingerprints_or_empty_after_an_error(lab: Lab) -> None:
    lab.agent.fetch = AsyncMock(
        side_effect=[Listing.join({"rows": [{"fingerprint": "a"}, "junk"]}).decoded(OPERATORS), SILENT]
    )
    assert lab.run(lab.mesh.operators()) == {"a"}
    assert lab.run(lab.mesh.operators()) == set()


def test_grant_returns_the_reason_of_a_failure(lab: Lab) -> None:
    lab.agent.act.side_effect = [
        result("done"),
        result("accepted"),
        result("refused", "no"),
        result("failed"),
        SILENT,
    ]
    assert [lab.run(lab.mesh.grant(KEY, "view")) for _ in range(5)] == ["", "", "no", "failed", "silent"]
    lab.agent.act.assert_awaited_with("grant_operator", "1", {"line": portable_line(KEY, "view")})


@pytest.mark.parametrize(
    ("state", "daemons", "greeted"),
    [
        ("alive", 2, []),
        ("degraded", 3, []),
        ("draining", 0, []),
        ("alive", 1, [2]),
        ("suspect", 2, [2]),
        ("dead", 2, [2, 1]),
    ],
)
def test_node_is_greeted_once_unless_ready_and_calls_back_if_down(
    lab: Lab, state: str, daemons: int, greeted: list[int]
) -> None:
    lab.agent.rows = [row(2, state, daemons={"running": daemons})]
    assert lab.run(lab.mesh.wait_until_seen(host(2, hostname="web-2"), 2)) == (not greeted)
    assert lab.agent.greetings == [{"addrs": [addr(number)]} for number in greeted]
    assert lab.elapsed_s == (45 if greeted else 0)


@pytest.mark.parametrize(
    ("peer", "is_reachable", "is_seen"), [("alive", True, True), ("dead", True, False), ("dead", False, True)]
)
def test_isolated_node_counts_only_if_no_other_host_responds(
    lab: Lab, peer: str, is_reachable: bool, is_seen: bool
) -> None:
    lab.known.add(host(2))
    lab.agent.rows = [row(1), row(2, peer)]
    lab.run(lab.mesh.find())
    lab.attach.return_value = Agent()
    lab.attach.side_effect = None if is_reachable else SILENT
    assert lab.run(lab.mesh.wait_until_seen(host(1))) == is_seen
    if not is_seen:
        assert lab.agent.greetings == [{"addrs": [addr(2)]}] and lab.attach.return_value.closed
        lab.attach.assert_awaited_with(lab.home, [host(2)], "key", has_partial_view=True, for_upgrade=False)


def test_introduction_names_every_other_mesh_within_the_limit(lab: Lab) -> None:
    lab.meshes = ["lab", "large", "small"]
    lab.run(lab.mesh.introduce_meshes())
    lab.attach.assert_not_awaited()
    lab.known.add(host(2, "small"))
    lab.run(lab.mesh.introduce_meshes())
    assert lab.agent.greetings == [{"backbone": [addr(2)]}, {"backbone": [addr(1)]}]
    for number in range(10, 27):
        lab.known.add(host(number, "large"))
    lab.attach.side_effect = [lab.agent, SILENT, SILENT]
    lab.run(lab.mesh.introduce_meshes())
    assert lab.agent.greetings[2:] == [{"backbone": list(map(addr, [10, 2, *range(11, 25)]))}]


@pytest.mark.parametrize(
    ("state", "left", "elapsed_s"), [("running", "a, b", 5), ("stopping", "a, b", 5), ("stopped", "", 3)]
)
def test_drain_outlasts_errors_and_waits_for_active_daemons(
    lab: Lab, state: str, left: str, elapsed_s: int
) -> None:
    details = {"local": {"drain": {"left": ["a", "b"]}}, "daemons": [{"state": "stopped"}, {"state": state}]}
    lab.agent.act.return_value = result("accepted", "a")
    lab.agent.node = AsyncMock(side_effect=[SILENT, {}, details, details, details])
    lab.agent.fetch = AsyncMock(return_value=SimpleNamespace(rows=[]))
    assert lab.run(lab.mesh.drain("2", ["2"], 5000)) == left
    assert lab.elapsed_s == elapsed_s
    lab.agent.act.assert_awaited_once_with("drain", "2", {"deadline_ms": 5000})
    assert lab.agent.fetch.call_args == (None if left else call(CHAINS, Query(mesh="lab")))


def test_forget_is_retried_until_accepted(lab: Lab) -> None:
    lab.agent.act.side_effect = [
        Unreachable("lost"),
        Refused("alive", "runs"),
        result("failed"),
        result("accepted"),
    ]
    assert lab.run(lab.mesh.forget("2")) == "" and lab.elapsed_s == 3
    lab.agent.act.assert_awaited_with("forget", "1", {"node": "2", "name": "web-2", "incarnation": 7})


@pytest.mark.parametrize(
    ("rows", "stays"),
    [([row(2), row(3, "dead")], True), ([row(2), row(3, kind="console")], False), ([], True)],
)
def test_mesh_ends_only_with_its_last_host(lab: Lab, rows: list[Any], stays: bool) -> None:
    lab.agent.rows = rows
    assert lab.run(lab.mesh.others_stay(["2", "9"])) == stays
    lab.agent.act.side_effect = SILENT
    lab.run(lab.mesh.announce_end("2"))
    assert lab.agent.act.call_args == (None if stays else call("drain", "2", {"for_ms": YEAR_MS}))
    lab.agent.closed = True
    lab.attach.side_effect = SILENT
    assert lab.run(lab.mesh.forget("2")) == ("no node of lab responds" if stays else "")


def test_watch_is_ended_in_each_mesh_with_a_host(lab: Lab) -> None:
    lab.entries = [
        SimpleNamespace(mesh="other", id="own", kind="compute"),
        SimpleNamespace(mesh="viewed", kind="console"),
    ]
    lab.mock("attach_entry", lab.agent)
    lab.mock("reaches_a_host", True)
    lab.agent.act.return_value = result("refused", "no")
    assert lab.run(lab.mesh.end_watches()) == {"other": "no"}
    lab.agent.act.assert_awaited_once_with("forget_mesh", lab.agent.id, {"name": "lab"})
    assert lab.agent.closed


def test_remembered_host_is_pinned_and_the_first_seed_until_removed(lab: Lab) -> None:
    lab.store_seeds(range(1, 4))
    lab.run(lab.mesh.remember(host(2, hostname="web-9", pub=bytes(32), listed=False)))
    assert KnownAgents(lab.home).get(addr(9)) == bytes(32)
    assert read_seeds(lab.home, "lab") == list(map(addr, [9, 2, 1, 3]))
    lab.run(lab.mesh.remove_stored_host("2"))
    assert read_seeds(lab.home, "lab") == [addr(1), addr(3)] and lab.known.all() == [host(1)]


def test_machine_without_mesh_keys_gets_no_seeds(lab: Lab) -> None:
    lab.meshes = []
    lab.run(lab.mesh.add_running_hosts([running()]))
    lab.run(lab.mesh.remember(host(2, hostname="alias")))
    lab.run(lab.mesh.remove_stored_host("2"))
    assert not lab.home.mesh_seeds_file("lab").exists()
    lab.run(lab.mesh.find())
    assert lab.attach.call_args.args[1] == [host(1)]
