"""The end-to-end tests of `qd demo --check`. Each scenario acts on a real node, and verifies what its peers report."""

import asyncio
import functools
import logging
import os
import shutil
import signal
import tempfile
import time
from collections.abc import Awaitable, Callable, Collection, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

from agent.protocol.api.meshes import MeshInfo, PublisherInfo
from agent.protocol.lists.daemons import DAEMONS
from agent.protocol.lists.listing import Query
from agent.protocol.lists.nodes import ListedNode
from agent.system.home import make_identity
from discovery.error_log import log_and_ignore
from discovery.errors import LocalError, QuarterdeckError
from discovery.lease_claim import TIERS
from tui.demo.demo_fleet import READY_STATES, Fleet, FleetNode
from tui.demo.scenario_steps import ScenarioFailed, require_qd, run_qd, wait_until
from tui.demo.sites_scenario import check_separate_homes
from tui.exit_codes import NOT_AUTHORISED
from tui.keys.signers import find_signer
from tui.ops.op_result import OpResult
from tui.ops.sender import OpSender

logger = logging.getLogger(__name__)

type Verdict = Literal["pass", "fail"]

GOSSIP_TIMEOUT_S = 30.0
"""Timeout for a change to spread by gossip. Long, because this machine may be busy."""
DISCOVERY_TIMEOUT_S = 60.0
"""Timeout for the meshes to discover each other. A mesh's only eligible node waits 4 s before it announces the mesh."""
LEASE_TIMEOUT_S = 30.0
UPDATE_TIMEOUT_S = 60.0
SILENT_TIMEOUT_S = 60.0
"""Timeout for a frozen agent to be declared dead. Exceeds gossip's longest suspicion timeout in a fleet of this size."""
MIN_MESH_SIZE = 2
"""Number of nodes that a scenario needs in a mesh: a target and an observer."""
NODES_KILLED = 2
"""Number of nodes that the fleet must be able to spare, because the scenarios kill them."""


@dataclass(frozen=True)
class Finding:
    """The result of one scenario: its title, whether it passed, and a description of the observed behaviour."""

    title: str
    verdict: Verdict
    text: str
    took_ms: int | None = None


async def run_scenarios(fleet: Fleet, print_line: Callable[[str], None]) -> list[Finding]:
    """Runs all test scenarios on a booted fleet. Raises LocalError if the fleet has too few nodes."""
    scenarios = Scenarios(fleet)
    findings = [
        Finding("every node runs the code on disk", "pass", f"build {fleet.build}"),
        Finding(
            "every node sees every other of its mesh", "pass", f"{len(fleet.nodes)} nodes", fleet.ready_ms
        ),
    ]
    plan: list[tuple[str, Callable[[], Awaitable[str]]]] = [
        ("every view lists the same meshes and nodes", scenarios.check_views_agree),
        (
            "lease: its holder is killed by signal 9, another publishes, no view blanks",
            scenarios.check_publisher_failover,
        ),
    ]
    if len(fleet.plan) > 1:
        title = "killed by message from another mesh, by who never spawned it"
        plan.append((title, scenarios.check_kill_across_meshes))
    plan += [
        ("an unknown operator is refused with exit 4, and the node lives", scenarios.check_unknown_operator),
        (
            "drain → update → resume: same id, process and port, the trail as told",
            scenarios.check_drain_update_resume,
        ),
        (
            "a spec is applied: its daemon runs; maintenance ends it there, exit brings it back",
            scenarios.check_daemon_maintenance,
        ),
        (
            "every op is in the audit of another node, and stock ssh-keygen verifies it",
            scenarios.check_audit_signatures,
        ),
        ("stopped by SIGSTOP: dead as silent; continued: alive again", scenarios.check_frozen_agent),
        ("killed by message: gone from other views as left", scenarios.check_graceful_exit),
        ("killed by signal 9: dead in other views as exited", scenarios.check_crash),
        ("separate homes: console and CLI read a second mesh, and report its outage", check_separate_homes),
    ]
    for title, scenario in plan:
        print_line(title)
        findings.append(await _run_scenario(title, scenario))
    return findings


async def _run_scenario(title: str, scenario: Callable[[], Awaitable[str]]) -> Finding:
    started_at = time.monotonic()
    verdict: Verdict = "pass"
    try:
        text = await scenario()
    except QuarterdeckError as error:
        logger.debug("scenario %r failed: %s", title, type(error).__name__)
        text = str(error)
        verdict = "fail"
    took_ms = round((time.monotonic() - started_at) * 1000)
    return Finding(title, verdict, text, took_ms)


class Scenarios:
    """The test scenarios. Each `check_` method returns a summary for the user, or raises ScenarioFailed."""

    def __init__(self, fleet: Fleet) -> None:
        self._fleet = fleet
        mesh_sizes = [len(self._running_in(mesh)) for mesh in fleet.meshes]
        spare_nodes = sum(max(0, size - MIN_MESH_SIZE + 1) for size in mesh_sizes)
        if spare_nodes < NODES_KILLED:
            raise LocalError(
                "demo --check: too few nodes to test failures; "
                "specify a mesh of 3 with --fleet, or two meshes of 2"
            )

    async def check_views_agree(self) -> str:
        """Checks that the first and the last node of each mesh list the nodes of all visible meshes."""
        observers = []
        for mesh in self._fleet.meshes:
            nodes = self._running_in(mesh)
            observers.append(nodes[0])
            if len(nodes) > 1:
                observers.append(nodes[-1])

        for observer in observers:
            await self._wait_for_complete_view(observer)
        return f"{len(observers)} views of {len(self._fleet.plan)} meshes"

    async def _wait_for_complete_view(self, observer: FleetNode) -> None:
        expected_ids: set[str] = set()
        for mesh in self._fleet.meshes:
            # A mesh without a publisher is invisible to other meshes.
            if mesh == observer.mesh or self._publisher_candidates(mesh):
                expected_ids.update(node.id for node in self._running_in(mesh))

        async def is_complete() -> bool:
            client = await self._fleet.connect(observer)
            rows = await client.nodes()
            return {row.id for row in rows if row.state in READY_STATES} == expected_ids

        await wait_until(
            is_complete, DISCOVERY_TIMEOUT_S, f"{observer.name} to show all {len(expected_ids)} nodes"
        )

    async def check_publisher_failover(self) -> str:
        """Kills the node that announces a mesh to other meshes, and checks that another node replaces it.

        The failover is observed both inside the mesh and from another mesh.
        """
        mesh = self._fleet.meshes[0]
        while len(self._publisher_candidates(mesh)) < MIN_MESH_SIZE:
            await self._fleet.add(mesh, "gateway")
        observers = [self._running_in(mesh)[-1], *self._running_outside(mesh)[:1]]

        async def has_publisher() -> bool:
            rows = [await self._mesh_row(observer, mesh) for observer in observers]
            return all(row is not None and row["publisher"]["id"] for row in rows)

        await wait_until(has_publisher, DISCOVERY_TIMEOUT_S, f"a publisher of {mesh}")
        old_publisher = await self._publisher(observers[0], mesh)
        target = next(node for node in self._running_in(mesh) if node.id == old_publisher["id"])
        observers = [node for node in observers if node is not target] or [self._peers_of(target)[0]]
        os.kill(target.pid, signal.SIGKILL)
        killed_at = time.monotonic()

        async def has_new_publisher() -> bool:
            publishers = [await self._publisher(observer, mesh) for observer in observers]
            return all(publisher["id"] not in (None, target.id) for publisher in publishers)

        await wait_until(
            has_new_publisher, LEASE_TIMEOUT_S, f"a node other than {target.name} to publish {mesh}"
        )
        took_s = time.monotonic() - killed_at
        new_publisher = await self._publisher(observers[0], mesh)
        await self._wait_until_dead(target, "exited", GOSSIP_TIMEOUT_S)
        return f"{target.name} → {new_publisher['name']} in {took_s:.2f} s, seen in {len(observers)} views"

    async def check_kill_across_meshes(self) -> str:
        """Sends `kill` to a gateway through an agent of another mesh, and checks that both meshes report its departure."""
        mesh = self._fleet.meshes[1]
        caller = self._running_outside(mesh)[0]
        # A second gateway keeps the mesh visible after the kill.
        await self._fleet.add(mesh, "gateway")
        target = self._publisher_candidates(mesh)[-1]

        async def is_listed() -> bool:
            client = await self._fleet.connect(caller)
            return any(row.id == target.id for row in await client.nodes())

        await wait_until(is_listed, DISCOVERY_TIMEOUT_S, f"{caller.name} to see {target.name}")

        result = await self._send_op("kill", target, caller)
        await _wait_for_exit(target)
        started_at = time.monotonic()
        for observer in (caller, *self._peers_of(target)):
            has_left = functools.partial(self._has_left, observer, target)
            await wait_until(has_left, GOSSIP_TIMEOUT_S, f"{observer.name} to see {target.name} gone as left")
        return (
            f"{caller.name} killed {target.name} ({result['route']}, {result['took_ms']} ms), "
            f"left in {1 + len(self._peers_of(target))} views within {time.monotonic() - started_at:.2f} s"
        )

    async def check_unknown_operator(self) -> str:
        """Checks that `qd kill` with an unknown key exits with the right status, and that the node keeps running."""
        target = self._choose_target()
        with tempfile.TemporaryDirectory(prefix="qd-stranger-") as folder:
            key = Path(folder) / "id_ed25519"
            make_identity(key, "a stranger")
            result = await run_qd(
                self._fleet.home, "kill", target.id, "--via", target.mesh, "--operator-key", str(key), "--yes"
            )
        if result.status != NOT_AUTHORISED:
            raise ScenarioFailed(
                f"qd kill {target.name} exits {result.status} ({result.stderr}), not {NOT_AUTHORISED}"
            )
        await self._wait_for_state(target, READY_STATES, GOSSIP_TIMEOUT_S)
        if not target.is_running():
            raise ScenarioFailed(f"{target.name} exited anyway")
        return f"exit {result.status}: {result.stderr.removeprefix('qd: ').partition(';')[0]}"

    async def check_drain_update_resume(self) -> str:
        """Drains, updates and resumes one node, and checks the states that it went through."""
        target = self._choose_target()
        pid = target.pid
        addr = target.entry.addr if target.entry else None
        old_incarnation = (await self._row_at_peer(target)).incarnation

        await self._send_op("drain", target)
        await self._wait_for_state(target, {"draining"}, GOSSIP_TIMEOUT_S)
        await self._send_op("update", target)
        has_restarted = functools.partial(self._has_restarted, target, old_incarnation)
        await wait_until(has_restarted, UPDATE_TIMEOUT_S, f"{target.name} to come back from its update")
        await self._send_op("resume", target)
        await self._wait_for_state(target, READY_STATES, GOSSIP_TIMEOUT_S)

        if target.pid != pid or not target.is_running():
            raise ScenarioFailed(f"{target.name} is not the same process")
        row = await self._row_at_peer(target)
        if row.addr != addr:
            raise ScenarioFailed(f"{target.name} moved from {addr} to {row.addr}")

        states = await self._state_history(target)
        has_all_steps = _contains_in_order(states, ["draining", "updating", "joining", "draining"])
        if not has_all_steps or states[-1] not in READY_STATES:
            raise ScenarioFailed(f"its state history is {' → '.join(states)}")
        return " → ".join(states)

    async def check_daemon_maintenance(self) -> str:
        """Checks that a daemon that is pinned to a node stops during maintenance, and starts again afterwards."""
        target = self._running_in(self._fleet.meshes[0])[-1]
        observer = self._peers_of(target)[0]
        with tempfile.TemporaryDirectory() as folder:
            spec = Path(folder) / "fleet.toml"
            spec.write_text(
                f'[[daemon]]\nname = "proof"\ncommand = ["sleep", "3600"]\non = "node={target.name}"\n'
            )
            await require_qd(self._fleet.home, "apply", str(spec), "--via", observer.name, "--json")

        async def daemon_pid() -> int | None:
            client = await self._fleet.connect(observer)
            daemons = await client.fetch(DAEMONS, Query(mesh=target.mesh))
            rows = daemons.rows
            daemon = next((row for row in rows if row.name == "proof" and row.node_id == target.id), None)
            return daemon.pid if daemon is not None and daemon.state == "running" else None

        async def is_daemon_running() -> bool:
            return await daemon_pid() is not None

        async def in_maintenance() -> bool:
            row = await self._row(observer, target)
            return row is not None and row.maintenance == "maintenance"

        await wait_until(is_daemon_running, GOSSIP_TIMEOUT_S, f"the daemon to run on {target.name}")
        first_pid = await daemon_pid()

        await self._send_op("maintenance_enter", target, observer)
        await wait_until(in_maintenance, GOSSIP_TIMEOUT_S, f"{target.name} to be in maintenance")
        if await is_daemon_running():
            raise ScenarioFailed(f"{target.name} is in maintenance and still runs the daemon")

        await self._send_op("maintenance_exit", target, observer)
        await wait_until(is_daemon_running, GOSSIP_TIMEOUT_S, f"the daemon to run on {target.name} again")
        return f"{target.name}: process {first_pid}, then {await daemon_pid()}"

    async def check_audit_signatures(self) -> str:
        """Exports the audit log from a node that received no operation, and verifies each signature with ssh-keygen."""
        mesh = self._fleet.meshes[0]
        observer = self._running_in(mesh)[0]
        if shutil.which("ssh-keygen") is None:
            raise ScenarioFailed("ssh-keygen is not installed: the audit can't be verified")
        with tempfile.TemporaryDirectory() as folder:
            await require_qd(self._fleet.home, "audit", "--export", folder, "--via", observer.name)
            signatures = sorted(Path(folder).glob("*.json.sig"))
            if not signatures:
                raise ScenarioFailed("no command in the audit log")
            for signature in signatures:
                await _verify_signature(signature, Path(folder) / "allowed_signers")
        return f"{len(signatures)} commands recorded on {observer.name}"

    async def check_graceful_exit(self) -> str:
        """Sends a signed `kill` through a peer, and checks that the node leaves its mesh and exits with status 0."""
        target = self._choose_target()
        result = await self._send_op("kill", target)
        peer_count = await self._wait_for_peers(target, self._has_left, GOSSIP_TIMEOUT_S, "gone as left")
        await _wait_for_exit(target)
        if target.exit_status != 0:
            raise ScenarioFailed(f"{target.name} exited with {target.exit_status}, not 0")
        return f"{target.name}: {result['state']} in {result['took_ms']} ms, left in {peer_count} views"

    async def check_crash(self) -> str:
        """Kills an agent with SIGKILL, and checks that its peers report it dead because its process exited."""
        target = self._choose_target()
        os.kill(target.pid, signal.SIGKILL)
        peer_count = await self._wait_until_dead(target, "exited", GOSSIP_TIMEOUT_S)
        return f"{target.name}: exited in {peer_count} views"

    async def check_frozen_agent(self) -> str:
        """Checks that peers report an agent dead after SIGSTOP, and alive again after SIGCONT."""
        target = self._choose_target()
        os.kill(target.pid, signal.SIGSTOP)
        try:
            peer_count = await self._wait_until_dead(target, "silent", SILENT_TIMEOUT_S)
        finally:
            with log_and_ignore(logger, "resuming the frozen agent", ProcessLookupError):
                os.kill(target.pid, signal.SIGCONT)
        await self._wait_for_state(target, READY_STATES, UPDATE_TIMEOUT_S)
        return f"{target.name}: silent in {peer_count} views, alive again after SIGCONT"

    # --- selecting nodes

    def _running_in(self, mesh: str) -> list[FleetNode]:
        return [node for node in self._fleet.nodes_in(mesh) if node.is_running()]

    def _choose_target(self) -> FleetNode:
        """Returns the last running node of the largest mesh. Gateways are listed first, so they are chosen last."""
        mesh = max(self._fleet.meshes, key=lambda name: len(self._running_in(name)))
        nodes = self._running_in(mesh)
        if len(nodes) < MIN_MESH_SIZE:
            raise ScenarioFailed(
                f"only {len(nodes)} nodes are left in {mesh}; {MIN_MESH_SIZE} are needed for this check"
            )
        return nodes[-1]

    def _running_outside(self, mesh: str) -> list[FleetNode]:
        """Returns the running nodes of all other meshes, starting with the nodes that may announce their mesh."""
        nodes = []
        for other_mesh in self._fleet.meshes:
            if other_mesh != mesh:
                nodes += self._running_in(other_mesh)
        return sorted(nodes, key=lambda node: node.kind not in TIERS)

    def _publisher_candidates(self, mesh: str) -> list[FleetNode]:
        """Returns the running nodes whose kind allows them to announce `mesh` to other meshes."""
        return [node for node in self._running_in(mesh) if node.kind in TIERS]

    def _peers_of(self, target: FleetNode) -> list[FleetNode]:
        return [node for node in self._running_in(target.mesh) if node is not target]

    # --- observing nodes

    async def _rows(self, node: FleetNode) -> list[ListedNode]:
        client = await self._fleet.connect(node)
        return await client.nodes(node.mesh)

    async def _mesh_row(self, observer: FleetNode, mesh: str) -> MeshInfo | None:
        client = await self._fleet.connect(observer)
        rows = await client.meshes()
        return next((row for row in rows if row.get("mesh") == mesh), None)

    async def _publisher(self, observer: FleetNode, mesh: str) -> PublisherInfo:
        """Returns the node that announces `mesh`, according to `observer`.

        Raises ScenarioFailed if the observer's entry for the mesh is missing or has expired.
        """
        row = await self._mesh_row(observer, mesh)
        if row is None or row["expired"]:
            raise ScenarioFailed(f"{mesh} went blank in a view while its lease moved")
        return row["publisher"]

    async def _row_at_peer(self, target: FleetNode) -> ListedNode:
        """Returns the row of `target` in a peer's member list. Raises ScenarioFailed if there is no such row."""
        observer = self._peers_of(target)[0]
        row = await self._row(observer, target)
        if row is None:
            raise ScenarioFailed(f"{observer.name} doesn't list {target.name}")
        return row

    async def _row(self, observer: FleetNode, target: FleetNode) -> ListedNode | None:
        return next((row for row in await self._rows(observer) if row.id == target.id), None)

    async def _has_left(self, observer: FleetNode, target: FleetNode) -> bool:
        """Returns True if `observer` no longer lists `target`, and has logged that `target` left gracefully."""
        if await self._row(observer, target):
            return False
        client = await self._fleet.connect(observer)
        events = await client.events(200)
        return any(
            event.get("kind") == "node.evicted"
            and event.get("id") == target.id
            and event.get("source") == "left"
            for event in events
        )

    async def _wait_until_dead(self, target: FleetNode, evidence: str, timeout_s: float) -> int:
        """Waits until all peers report `target` dead, and returns the number of peers.

        Raises ScenarioFailed if a peer reports a cause other than `evidence` (`exited` or `silent`).
        """

        async def is_dead(observer: FleetNode, target: FleetNode) -> bool:
            row = await self._row(observer, target)
            if row is None or row.state != "dead":
                return False
            reported = row.evidence.kind if row.evidence else None
            if reported != evidence:
                raise ScenarioFailed(
                    f"{observer.name} reports {target.name} dead as {reported}, not {evidence}"
                )
            return True

        return await self._wait_for_peers(target, is_dead, timeout_s, f"dead as {evidence}")

    async def _wait_for_state(self, target: FleetNode, states: Collection[str], timeout_s: float) -> None:
        async def has_state(observer: FleetNode, node: FleetNode) -> bool:
            row = await self._row(observer, node)
            return row is not None and row.state in states

        await self._wait_for_peers(target, has_state, timeout_s, " or ".join(sorted(states)))

    async def _wait_for_peers(
        self,
        target: FleetNode,
        condition: Callable[[FleetNode, FleetNode], Awaitable[bool]],
        timeout_s: float,
        description: str,
    ) -> int:
        """Waits until `condition(peer, target)` is true for each running peer of `target`. Returns the number of peers."""
        observers = self._peers_of(target)
        for observer in observers:
            is_met = functools.partial(condition, observer, target)
            await wait_until(is_met, timeout_s, f"{observer.name} to see {target.name} {description}")
        return len(observers)

    async def _has_restarted(self, target: FleetNode, old_incarnation: int | None) -> bool:
        """Returns True if `target` responds, and a peer lists it as ready or draining with a new incarnation number."""
        row = await self._row(self._peers_of(target)[0], target)
        if row is None or row.incarnation == old_incarnation or row.state not in READY_STATES | {"draining"}:
            return False
        return bool(await self._rows(target))

    async def _state_history(self, target: FleetNode) -> list[str]:
        """Returns the past states of a node, oldest first. They come from its event log, which survives an update."""
        client = await self._fleet.connect(target)
        events = await client.events(500)
        return [
            str(event.get("to"))
            for event in events
            if event.get("kind") == "node.state_changed" and event.get("id") == target.id
        ]

    # --- sending operations

    async def _send_op(self, verb: str, target: FleetNode, via: FleetNode | None = None) -> OpResult:
        """Signs an operation, and sends it to `target` through `via`, by default through a peer.

        Raises ScenarioFailed unless the operation is accepted.
        """
        signer = await find_signer(self._fleet.home, None)
        client = await self._fleet.connect(via or self._peers_of(target)[0])
        result = await OpSender(client, signer).act(verb, target.id)
        if result["result"] not in ("done", "accepted"):
            raise ScenarioFailed(f"{verb} of {target.name}: {result['result']}: {result['reason']}")
        return result


def _contains_in_order(states: Sequence[str], expected: Sequence[str]) -> bool:
    """Returns True if `expected` is a subsequence of `states`."""
    remaining = iter(states)
    return all(state in remaining for state in expected)  # `in` consumes the iterator up to the match


async def _wait_for_exit(node: FleetNode) -> None:
    async def has_exited() -> bool:
        return not node.is_running()

    await wait_until(has_exited, GOSSIP_TIMEOUT_S, f"the process of {node.name} to exit")


async def _verify_signature(signature: Path, allowed_signers: Path) -> None:
    """Verifies an exported `.sig` file with ssh-keygen. Raises ScenarioFailed if the signature is invalid."""
    process = await asyncio.create_subprocess_exec(
        *("ssh-keygen", "-Y", "verify", "-I", "operator", "-n", "quarterdeck-op"),
        *("-f", str(allowed_signers), "-s", str(signature)),
        stdin=asyncio.subprocess.PIPE,
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.STDOUT,
    )
    output, _ = await process.communicate(signature.with_suffix("").read_bytes())
    if process.returncode:
        raise ScenarioFailed(f"{signature.stem}: {output.decode(errors='replace').strip()}")
