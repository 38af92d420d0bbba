"""Checks the promises of this build on a real fleet, judged by what other nodes see."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import os
import shutil
import signal
import tempfile
import time
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

from agent.core.api.meshes import MeshInfo, PublisherInfo
from agent.core.lists.daemons import DAEMONS
from agent.core.lists.listing import Query
from agent.core.lists.nodes import ListedNode
from agent.process.home import make_identity
from discovery.errors import LocalError, QuarterdeckError
from discovery.lease_claim import TIERS
from tui.client.client import Client
from tui.client.connect import BUSY_TIMEOUT_S, attach_entry
from tui.demo.demo_fleet import SETTLED, Fleet, FleetNode
from tui.demo.proof_steps import Broken, run_qd, wait_until
from tui.demo.sites_proof import check_separate_homes
from tui.keys.signers import find_signer
from tui.ops.op_result import OpResult
from tui.ops.sender import OpSender

Verdict = Literal["pass", "fail"]

SOON_S = 30.0
"""Limit for news that spread by gossip. Long, because this machine may be busy; the results tell how long they took."""
ACROSS_TIMEOUT_S = 60.0
"""Limit until the meshes know each other: a single candidate listens for 4 s before it publishes."""
LEASE_TIMEOUT_S = 30.0
UPDATE_TIMEOUT_S = 60.0
SILENT_TIMEOUT_S = 60.0
"""Longer than the longest suspicion timeout at this size."""
NOT_AUTHORISED = 4
ENOUGH = 2
"""Nodes that a mesh needs for the checks: one to lose, one to watch."""
LOST = 2
"""Nodes that the checks end."""


@dataclass(frozen=True)
class Finding:
    """The result of one check: whether it held, and what was seen."""

    what: str
    verdict: Verdict
    text: str
    took_ms: int | None = None


async def play(fleet: Fleet, tell: Callable[[str], None]) -> list[Finding]:
    """Runs every check on a booted, fresh fleet. LocalError if too few nodes run to lose LOST of them."""
    proof = Proof(fleet)
    findings = [
        Finding("every node runs the code on disk", "pass", f"build {fleet.build}"),
        Finding(
            "every node sees every other of its mesh", "pass", f"{len(fleet.nodes)} nodes", fleet.ready_ms
        ),
    ]
    plan: list[tuple[str, Callable[[], Awaitable[str]]]] = [
        ("every view lists the same meshes and nodes", proof.everywhere),
        ("lease: its holder is killed by signal 9, another publishes, no view blanks", proof.takeover),
    ]
    if len(fleet.plan) > 1:
        plan.append(("killed by message from another mesh, by who never spawned it", proof.across))
    plan += [
        ("an unknown operator is refused with exit 4, and the node lives", proof.stranger),
        ("drain → update → resume: same id, process and port, the trail as told", proof.cycle),
        ("a spec is applied: its daemon runs; maintenance ends it there, exit brings it back", proof.daemon),
        ("every op is in the audit of another node, and stock ssh-keygen verifies it", proof.audited),
        ("stopped by SIGSTOP: dead as silent; continued: alive again", proof.silence),
        ("killed by message: gone from other views as left", proof.kill),
        ("killed by signal 9: dead in other views as exited", proof.crash),
        ("separate homes: console and CLI read a second mesh, and report its outage", check_separate_homes),
    ]
    for what, act in plan:
        tell(what)
        began = time.monotonic()
        try:
            text, verdict = await act(), "pass"
        except QuarterdeckError as error:
            text, verdict = str(error), "fail"
        took_ms = round((time.monotonic() - began) * 1000)
        findings.append(Finding(what, "pass" if verdict == "pass" else "fail", text, took_ms))
    return findings


class Proof:
    """The checks. Each method returns what was seen, or raises Broken."""

    def __init__(self, fleet: Fleet) -> None:
        self._fleet = fleet
        if sum(max(0, len(self._here(mesh)) - ENOUGH + 1) for mesh, _ in fleet.plan) < LOST:
            raise LocalError(
                "demo --check: too few nodes to test failures; "
                "specify a mesh of 3 with --fleet, or two meshes of 2"
            )

    # --- the promises

    async def everywhere(self) -> str:
        """Checks that the first and the last node of every mesh show all nodes of all meshes with a publisher."""
        viewers = [
            n
            for mesh, _ in self._fleet.plan
            for n in dict.fromkeys((self._here(mesh)[0], self._here(mesh)[-1]))
        ]
        for viewer in viewers:
            meshes = {mesh for mesh, _ in self._fleet.plan if mesh == viewer.mesh or self._candidates(mesh)}
            wanted = {n.id for n in self._fleet.nodes if n.mesh in meshes and n.running()}

            async def same(viewer: FleetNode = viewer, wanted: set[str] = wanted) -> bool:
                rows = await (await self._client(viewer)).nodes()
                return {r.id for r in rows if r.state in SETTLED} == wanted

            await wait_until(same, ACROSS_TIMEOUT_S, f"{viewer.name} to show all {len(wanted)} nodes")
        return f"{len(viewers)} views of {len(self._fleet.plan)} meshes"

    async def takeover(self) -> str:
        """Kills the holder of a lease. Another node has to publish the mesh, seen from the same mesh and from another
        one."""
        mesh = self._fleet.plan[0][0]
        while len(self._candidates(mesh)) < ENOUGH:
            await self._fleet.add(mesh, "gateway")
        viewers = [n for n in (self._here(mesh)[-1], *self._elsewhere(mesh)[:1]) if n]

        async def published() -> bool:
            rows = [await self._mesh(viewer, mesh) for viewer in viewers]
            return all(row is not None and row["publisher"]["id"] for row in rows)

        await wait_until(published, ACROSS_TIMEOUT_S, f"a publisher of {mesh}")
        holder = (await self._publisher(viewers[0], mesh))["id"]
        target = next(n for n in self._here(mesh) if n.id == holder)
        viewers = [v for v in viewers if v is not target] or [self._witnesses(target)[0]]
        os.kill(target.pid, signal.SIGKILL)
        began = time.monotonic()

        async def another() -> bool:
            publishers = [await self._publisher(viewer, mesh) for viewer in viewers]
            return all(publisher["id"] not in (None, holder) for publisher in publishers)

        await wait_until(another, LEASE_TIMEOUT_S, f"a node other than {target.name} to publish {mesh}")
        took_s = time.monotonic() - began
        name = (await self._publisher(viewers[0], mesh))["name"]
        await self._until_all(target, self._dead_as("exited"), SOON_S, "dead as exited")
        return f"{target.name} → {name} in {took_s:.2f} s, seen in {len(viewers)} views"

    async def across(self) -> str:
        """Kills a gateway through an agent of another mesh. A second gateway keeps its mesh in view."""
        mesh = self._fleet.plan[1][0]
        caller = self._elsewhere(mesh)[0]
        await self._fleet.add(mesh, "gateway")
        target = self._candidates(mesh)[-1]
        seen = functools.partial(self._in_view, caller, target)
        await wait_until(seen, ACROSS_TIMEOUT_S, f"{caller.name} to see {target.name}")
        answer = await self._op("kill", target, caller)
        await wait_until(lambda: _true(not target.running()), SOON_S, f"the process of {target.name} to exit")
        began = time.monotonic()
        for witness in (caller, *self._witnesses(target)):
            left = functools.partial(self._left, witness, target)
            await wait_until(left, SOON_S, f"{witness.name} to see {target.name} gone as left")
        return (
            f"{caller.name} killed {target.name} ({answer['route']}, {answer['took_ms']} ms), "
            f"left in {1 + len(self._witnesses(target))} views within {time.monotonic() - began:.2f} s"
        )

    async def stranger(self) -> str:
        """Runs `qd kill` with an unknown key, as a process of its own: its exit status counts."""
        target = self._victim()
        with tempfile.TemporaryDirectory(prefix="qd-stranger-") as folder:
            key = Path(folder) / "id_ed25519"
            make_identity(key, "a stranger")
            done = await run_qd(
                self._fleet.home, "kill", target.id, "--via", target.mesh, "--operator-key", str(key), "--yes"
            )
        if done.status != NOT_AUTHORISED:
            raise Broken(f"qd kill {target.name} exits {done.status} ({done.stderr}), not {NOT_AUTHORISED}")
        await self._all_see(target, SETTLED, SOON_S)
        if not target.running():
            raise Broken(f"{target.name} exited anyway")
        return f"exit {done.status}: {done.stderr.removeprefix('qd: ').partition(';')[0]}"

    async def cycle(self) -> str:
        """Drains, updates and resumes one node, and checks the states that it went through."""
        target = self._victim()
        pid, addr = target.pid, target.entry.addr if target.entry else None
        before = (await self._witnessed_row(target)).incarnation
        await self._op("drain", target)
        await self._all_see(target, {"draining"}, SOON_S)
        await self._op("update", target)
        back = functools.partial(self._restarted, target, before)
        await wait_until(back, UPDATE_TIMEOUT_S, f"{target.name} to come back from its update")
        await self._op("resume", target)
        await self._all_see(target, SETTLED, SOON_S)
        if target.pid != pid or not target.running():
            raise Broken(f"{target.name} is not the same process")
        row = await self._witnessed_row(target)
        if row.addr != addr:
            raise Broken(f"{target.name} moved from {addr} to {row.addr}")
        words = await self._trail(target)
        if not _holds(words, ["draining", "updating", "joining", "draining"]) or words[-1] not in SETTLED:
            raise Broken(f"its state history is {' → '.join(words)}")
        return " → ".join(words)

    async def daemon(self) -> str:
        """Applies a spec that pins a daemon to a node, and takes that node into maintenance and back."""
        target = self._here(self._fleet.plan[0][0])[-1]
        witness = self._witnesses(target)[0]
        with tempfile.TemporaryDirectory() as place:
            spec = Path(place) / "fleet.toml"
            spec.write_text(
                f'[[daemon]]\nname = "proof"\ncommand = ["sleep", "3600"]\non = "node={target.name}"\n'
            )
            done = await run_qd(self._fleet.home, "apply", str(spec), "--via", witness.name, "--json")
        if done.status:
            raise Broken(f"qd apply: exit {done.status}: {done.stderr}")

        async def runs() -> int | None:
            rows = (await (await self._client(witness)).fetch(DAEMONS, Query(mesh=target.mesh))).typed_rows()
            found = next((r for r in rows if r.name == "proof" and r.node_id == target.id), None)
            return found.pid if found is not None and found.state == "running" else None

        async def running() -> bool:
            return await runs() is not None

        async def in_maintenance() -> bool:
            row = await self._row(witness, target)
            return row is not None and row.maintenance == "maintenance"

        await wait_until(running, SOON_S, f"the daemon to run on {target.name}")
        first = await runs()
        await self._op("maintenance_enter", target, witness)
        await wait_until(in_maintenance, SOON_S, f"{target.name} to be in maintenance")
        if await running():
            raise Broken(f"{target.name} is in maintenance and still runs the daemon")
        await self._op("maintenance_exit", target, witness)
        await wait_until(running, SOON_S, f"the daemon to run on {target.name} again")
        return f"{target.name}: process {first}, then {await runs()}"

    async def audited(self) -> str:
        """Exports the audit from a node that received none of the ops, and has ssh-keygen verify each of them."""
        mesh = self._fleet.plan[0][0]
        viewer = self._here(mesh)[0]
        if shutil.which("ssh-keygen") is None:
            raise Broken("ssh-keygen is not installed: the audit can't be verified")
        with tempfile.TemporaryDirectory() as place:
            done = await run_qd(self._fleet.home, "audit", "--export", place, "--via", viewer.name)
            if done.status:
                raise Broken(f"qd audit: exit {done.status}: {done.stderr}")
            signed = sorted(Path(place).glob("*.json.sig"))
            if not signed:
                raise Broken("no command in the audit log")
            for signature in signed:
                process = await asyncio.create_subprocess_exec(
                    *("ssh-keygen", "-Y", "verify", "-I", "operator", "-n", "quarterdeck-op"),
                    *("-f", str(Path(place) / "allowed_signers"), "-s", str(signature)),
                    stdin=asyncio.subprocess.PIPE,
                    stdout=asyncio.subprocess.PIPE,
                    stderr=asyncio.subprocess.STDOUT,
                )
                output, _ = await process.communicate(signature.with_suffix("").read_bytes())
                if process.returncode:
                    raise Broken(f"{signature.stem}: {output.decode(errors='replace').strip()}")
        return f"{len(signed)} commands recorded on {viewer.name}"

    async def kill(self) -> str:
        """Kills a node by an op, signed by the fleet's operator and sent through another node."""
        target = self._victim()
        answer = await self._op("kill", target)
        if answer["result"] not in ("done", "accepted"):
            raise Broken(f"kill of {target.name}: {answer['result']}: {answer['reason']}")
        seen = await self._until_all(target, self._left, SOON_S, "gone as left")
        await wait_until(lambda: _true(not target.running()), SOON_S, f"the process of {target.name} to exit")
        code = target.process.returncode if target.process else None
        if code != 0:
            raise Broken(f"{target.name} exited with {code}, not 0")
        return f"{target.name}: {answer['state']} in {answer['took_ms']} ms, left in {seen} views"

    async def crash(self) -> str:
        """Sends SIGKILL from outside, so that the node can't say goodbye."""
        target = self._victim()
        os.kill(target.pid, signal.SIGKILL)
        seen = await self._until_all(target, self._dead_as("exited"), SOON_S, "dead as exited")
        return f"{target.name}: exited in {seen} views"

    async def silence(self) -> str:
        """Sends SIGSTOP: the process exists and doesn't answer. SIGCONT brings it back."""
        target = self._victim()
        os.kill(target.pid, signal.SIGSTOP)
        try:
            seen = await self._until_all(target, self._dead_as("silent"), SILENT_TIMEOUT_S, "dead as silent")
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.kill(target.pid, signal.SIGCONT)
        await self._all_see(target, SETTLED, UPDATE_TIMEOUT_S)
        return f"{target.name}: silent in {seen} views, alive again after SIGCONT"

    # --- whom to play on

    def _here(self, mesh: str) -> list[FleetNode]:
        return [n for n in self._fleet.nodes if n.mesh == mesh and n.running()]

    def _victim(self) -> FleetNode:
        """Returns the last node of the largest mesh. Gateways come first, so they are spared longest."""
        mesh = max((m for m, _ in self._fleet.plan), key=lambda m: len(self._here(m)))
        here = self._here(mesh)
        if len(here) < ENOUGH:
            raise Broken(f"only {len(here)} nodes are left in {mesh}; {ENOUGH} are needed for this check")
        return here[-1]

    def _elsewhere(self, mesh: str) -> list[FleetNode]:
        """Returns running nodes of other meshes, possible publishers first."""
        found = [n for m, _ in self._fleet.plan if m != mesh for n in self._here(m)]
        return sorted(found, key=lambda n: n.kind not in TIERS)

    def _candidates(self, mesh: str) -> list[FleetNode]:
        """Returns the nodes that may publish that mesh."""
        return [n for n in self._here(mesh) if n.kind in TIERS]

    def _witnesses(self, target: FleetNode) -> list[FleetNode]:
        return [n for n in self._here(target.mesh) if n is not target]

    # --- what others see

    async def _rows(self, node: FleetNode) -> list[ListedNode]:
        client = await self._client(node)
        return await client.nodes(node.mesh)

    async def _client(self, node: FleetNode) -> Client:
        if node.client is None or node.client.closed:
            assert node.entry is not None
            node.client = await attach_entry(self._fleet.home, node.entry, timeout_s=BUSY_TIMEOUT_S)
        return node.client

    async def _mesh(self, viewer: FleetNode, mesh: str) -> MeshInfo | None:
        rows = await (await self._client(viewer)).meshes()
        return next((row for row in rows if row.get("mesh") == mesh), None)

    async def _publisher(self, viewer: FleetNode, mesh: str) -> PublisherInfo:
        """Returns the publisher of a mesh as `viewer` sees it. Raises Broken if the mesh is missing or has expired."""
        row = await self._mesh(viewer, mesh)
        if row is None or row["expired"]:
            raise Broken(f"{mesh} went blank in a view while its lease moved")
        return row["publisher"]

    async def _witnessed_row(self, target: FleetNode) -> ListedNode:
        """Returns the row of `target` from another node of its mesh. Raises Broken if that node has none."""
        witness = self._witnesses(target)[0]
        row = await self._row(witness, target)
        if row is None:
            raise Broken(f"{witness.name} doesn't list {target.name}")
        return row

    async def _in_view(self, viewer: FleetNode, target: FleetNode) -> bool:
        rows = await (await self._client(viewer)).nodes()
        return any(row.id == target.id for row in rows)

    async def _row(self, witness: FleetNode, target: FleetNode) -> ListedNode | None:
        return next((r for r in await self._rows(witness) if r.id == target.id), None)

    async def _left(self, witness: FleetNode, target: FleetNode) -> bool:
        """Returns True if the node is out of view and the witness's own events give `left` as evidence."""
        if await self._row(witness, target):
            return False
        events = await (await self._client(witness)).events(200)
        return any(
            e.get("kind") == "node.evicted" and e.get("id") == target.id and e.get("source") == "left"
            for e in events
        )

    def _dead_as(self, kind: str) -> Callable[[FleetNode, FleetNode], Awaitable[bool]]:
        async def seen(witness: FleetNode, target: FleetNode) -> bool:
            row = await self._row(witness, target)
            if row is None or row.state != "dead":
                return False
            seen_as = row.evidence.kind if row.evidence else None
            if seen_as != kind:
                raise Broken(f"{witness.name} reports {target.name} dead as {seen_as}, not {kind}")
            return True

        return seen

    async def _all_see(self, target: FleetNode, states: frozenset[str] | set[str], timeout_s: float) -> None:
        async def seen(witness: FleetNode, of: FleetNode) -> bool:
            row = await self._row(witness, of)
            return row is not None and row.state in states

        await self._until_all(target, seen, timeout_s, " or ".join(sorted(states)))

    async def _until_all(
        self,
        target: FleetNode,
        seen: Callable[[FleetNode, FleetNode], Awaitable[bool]],
        timeout_s: float,
        what: str,
    ) -> int:
        """Waits until every witness sees it, and returns their number."""
        witnesses = self._witnesses(target)
        for witness in witnesses:
            held = functools.partial(seen, witness, target)
            await wait_until(held, timeout_s, f"{witness.name} to see {target.name} {what}")
        return len(witnesses)

    async def _restarted(self, target: FleetNode, before: int | None) -> bool:
        """Returns True if a witness sees `target` settled or draining in a new incarnation, and the target itself
        answers."""
        row = await self._row(self._witnesses(target)[0], target)
        if row is None or row.incarnation == before or row.state not in SETTLED | {"draining"}:
            return False
        return bool(await self._rows(target))

    async def _trail(self, target: FleetNode) -> list[str]:
        """Returns the states that the node went through, by its own events, which an update keeps."""
        events = await (await self._client(target)).events(500)
        own = [e for e in events if e.get("kind") == "node.state_changed" and e.get("id") == target.id]
        return [str(e.get("to")) for e in own]

    # --- acting

    async def _op(self, verb: str, target: FleetNode, via: FleetNode | None = None) -> OpResult:
        """Sends one op through another node (of the same mesh, unless `via` names one), signed by the home's
        operator."""
        signer = await find_signer(self._fleet.home, None)
        client = await self._client(via or self._witnesses(target)[0])
        answer = await OpSender(client, signer).act(verb, target.id)
        if answer["result"] not in ("done", "accepted"):
            raise Broken(f"{verb} of {target.name}: {answer['result']}: {answer['reason']}")
        return answer


def _holds(trail: Sequence[str], wanted: Sequence[str]) -> bool:
    """Returns True if `trail` contains `wanted` in this order; other states may lie in between."""
    rest = iter(trail)
    return all(state in rest for state in wanted)


async def _true(value: bool) -> bool:
    return value
