"""Copies of daemons' snapshots on other nodes. A node offers each new snapshot to two others, which fetch it.

Nodes of 0.2.0 and before refuse these calls, and the next node takes their place."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncGenerator, Collection, Iterable
from functools import partial

from agent.chain.replication import rendezvous
from agent.core.api.copies import (
    NEWEST_SNAPSHOT,
    OFFER_SNAPSHOT,
    SNAPSHOT,
    NewestSnapshotResponse,
    OfferSnapshotRequest,
    OfferSnapshotResponse,
    SnapshotRequest,
)
from agent.daemons.daemon_api import SNAPSHOT_MAX_BYTES
from agent.mesh.network.router import Router
from agent.process.system.disk_threads import refuse_if_stalled, run_on_disk, write_in_order, write_later
from agent.process.tasks import PEER_ERRORS, Tasks
from agent.programs.copies.disk_errors import disk_refusal
from agent.programs.copies.local_snapshots import LocalSnapshots
from agent.programs.copies.member_fitness import copy_keepers
from agent.programs.copies.snapshot_files import SnapshotFiles
from agent.programs.copies.snapshot_version import SnapshotReport, SnapshotVersion
from agent.programs.supervisor.former_daemons import DAEMON_NAME
from agent.spec.spec_file import FleetSpec
from discovery.bounded_dict import BoundedDict
from discovery.errors import QuarterdeckError, Refused, RemoteError
from discovery.levels import too_old
from discovery.links import Handler, Link
from discovery.member import Member
from discovery.swim import Swim
from discovery.topic import Topic

KEEPERS = 2
ASKED_MAX = 8
ASK_TIMEOUT_S = 2.0
FETCH_TIMEOUT_S = 60.0
REPORTED_TRIES = 3
FLUSH_TIMEOUT_S = 3.0
CHUNK_BYTES = 256 * 1024


class SnapshotCopies:
    """Sends the snapshots of one node's daemons, and keeps those of others."""

    def __init__(self, own: LocalSnapshots, files: SnapshotFiles, swim: Swim, router: Router) -> None:
        self._own = own
        self._files = files
        self._swim = swim
        self._router = router
        self._sending: dict[str, asyncio.Task[None]] = {}
        self._kept = BoundedDict[tuple[str, int], tuple[int, SnapshotVersion]]()
        """Last version that a node keeps of a daemon, with the incarnation of that node."""
        self._missing: dict[str, int] = {}
        """Daemons whose last snapshot is kept by too few nodes, with the number of times that no node took it."""
        self._keepers: dict[int, int] = {}
        """Nodes that could keep snapshots at the last check, with their incarnations."""
        self._writing = asyncio.Lock()
        self._tasks = Tasks("copies", PEER_ERRORS)
        self.replaced: Topic[[str, int]] = Topic()
        """A daemon of this node was started later elsewhere; with its name and the node that did so or told so."""
        self.failed: Topic[[str, str]] = Topic()
        """A snapshot is kept by no other node; with the name of the daemon and the reason."""

    def apply_spec(self, spec: FleetSpec) -> None:
        """Takes the daemons that take their snapshots along from a spec that came into force."""
        self._own.moving = frozenset(daemon.name for daemon in spec.daemon if daemon.moves_snapshot)
        self.delete_old(spec)

    def delete_old(self, spec: FleetSpec) -> None:
        """Deletes the copies that this spec has no use for, as `SnapshotFiles.clean` does."""
        moving = {daemon.name for daemon in spec.daemon if daemon.moves_snapshot}
        staying = {daemon.name for daemon in spec.daemon} - moving
        write_later(self._files, partial(self._files.clean, moving, staying))

    # --- asking other nodes

    def may_exist(self, name: str) -> bool:
        """Returns True if this node keeps a copy of a daemon's snapshot, or another one could."""
        return bool(copy_keepers(self._swim.members)) or self._files.version(name) is not None

    async def ask_members(self, name: str) -> tuple[list[SnapshotReport], list[int]]:
        """Returns what other nodes have of a daemon, this node's copy too, and the nodes that did not answer. Asked are the
        nodes that keep its snapshots, and those that have started it."""
        members = copy_keepers(self._swim.members)
        reports, silent = [], []
        if (kept := self._files.version(name)) is not None:
            reports.append(SnapshotReport(self._swim.local.id, kept[0], age_ms=kept[1]))
        asked = set[int]()
        turn = set(self._holders(name, members))
        while turn:
            asked |= turn
            answers = await asyncio.gather(*(self._ask(members[node], name) for node in turn))
            for node, answer in zip(turn, answers, strict=True):
                if answer is None:
                    silent.append(node)
                else:
                    reports.append(answer)
            starters = {report.version.node for report in reports if report.version is not None}
            turn = (starters & members.keys()) - asked
        return reports, silent

    async def _ask(self, member: Member, name: str) -> SnapshotReport | None:
        """Returns the answer of a node; None if it doesn't answer."""
        try:
            async with asyncio.timeout(ASK_TIMEOUT_S):
                response, _ = await self._router.call(
                    member, NEWEST_SNAPSHOT, SnapshotRequest(name=name), ASK_TIMEOUT_S
                )
            match response:
                case {"version": version, "runs": bool(runs), "age_ms": int(age_ms)}:
                    found = None if version is None else SnapshotVersion.decode(version)
                    return SnapshotReport(member.id, found, runs, age_ms)
        except (Refused, RemoteError):
            pass  # an older build refuses the call
        except (QuarterdeckError, TimeoutError):
            return None
        return SnapshotReport(member.id, None)

    async def fetch(self, node: int, name: str) -> tuple[SnapshotVersion, bytes]:
        """Returns the newest snapshot that a node has."""
        if node == self._swim.local.id:
            if (kept := await run_on_disk(self._files.read, name)) is None:
                raise RemoteError("the copy on this node is damaged")
            return kept
        if (member := self._swim.present.get(node)) is None:
            raise RemoteError("the node has gone")
        version, data = None, bytearray()
        try:
            async with asyncio.timeout(FETCH_TIMEOUT_S):
                link, _ = await self._router.link_to(member)
                items = link.stream(SNAPSHOT, SnapshotRequest(name=name))
                async with contextlib.aclosing(items):
                    async for item in items:
                        if version is None:
                            version = SnapshotVersion.decode(item)
                        elif isinstance(item, bytes) and len(data) + len(item) <= SNAPSHOT_MAX_BYTES:
                            data += item
                        else:
                            raise RemoteError("snapshot: expected at most 16 MiB of binary data")
        except TimeoutError as error:
            raise RemoteError(f"snapshot: not sent within {FETCH_TIMEOUT_S:g} s") from error
        if version is None:
            raise RemoteError("snapshot: none was sent")
        return version, bytes(data)

    # --- sending

    def changed(self, name: str) -> None:
        """Sends the snapshot of a daemon that was started, has saved one, or has ended."""
        if name in self._own.moving and name not in self._sending:
            self._sending[name] = self._tasks.spawn(self._send(name))

    def check(self, running: Iterable[str]) -> None:
        """Sends what has changed without a notice, and what too few nodes keep since others have gone."""
        running = self._own.moving.intersection(running)
        if not running:
            return
        members = copy_keepers(self._swim.members)
        keepers = {node: member.record.incarnation for node, member in members.items()}
        others_came, self._keepers = keepers != self._keepers, keepers
        for name in running:
            if others_came or name in self._missing or self._own.has_changed(name):
                self.changed(name)

    async def _send(self, name: str) -> None:
        sent = None
        try:
            while (version := self._own.version(name)) not in (None, sent):
                assert version is not None
                sent = version
                await self._offer(name, version)
            if (size := self._own.size(name)) > SNAPSHOT_MAX_BYTES:
                self._report_missing(
                    name, f"its snapshot has {size:,} bytes, so the last one within 16 MiB is used"
                )
        finally:
            del self._sending[name]

    async def _offer(self, name: str, version: SnapshotVersion) -> None:
        """Offers a snapshot to the first nodes that take it."""
        members = copy_keepers(self._swim.members)
        own_host = self._swim.local.record.host
        left = sorted(self._holders(name, members), key=lambda node: members[node].record.host == own_host)
        kept, refusal = 0, ""
        while left and kept < KEEPERS:
            turn, left = left[: KEEPERS - kept], left[KEEPERS - kept :]
            refusals = await asyncio.gather(*(self._offer_to(members[node], name, version) for node in turn))
            kept += refusals.count("")
            refusal = next(filter(None, refusals), refusal)
        if kept == 0 and refusal:
            self._report_missing(name, f"its snapshot is kept on this host only: {refusal}")
        elif kept >= min(KEEPERS, len(members)):
            self._missing.pop(name, None)
        else:
            self._missing[name] = 0

    def _report_missing(self, name: str, reason: str) -> None:
        """Reports that no other node keeps the last snapshot, unless that ends within some seconds."""
        self._missing[name] = times = self._missing.get(name, 0) + 1
        if times == REPORTED_TRIES:
            self.failed.publish(name, reason)

    async def _offer_to(self, member: Member, name: str, version: SnapshotVersion) -> str:
        """Offers a snapshot to a node, unless that one has it. Returns why it doesn't keep the snapshot, or nothing."""
        incarnation = member.record.incarnation
        if self._kept.get((name, member.id)) == (incarnation, version):
            return ""
        request = OfferSnapshotRequest(name=name, version=version.encode())
        try:
            response, _ = await self._router.call(member, OFFER_SNAPSHOT, request, FETCH_TIMEOUT_S)
            newest = SnapshotVersion.decode(response.get("newest"))
        except QuarterdeckError as error:
            if isinstance(error, Refused) and error.code == "unknown_method":
                return too_old(member.record.name, to="keep snapshots")
            return f"{member.record.name}: {error}"
        if version.replaced_by(newest):
            self.replaced.publish(name, member.id)
        else:
            self._kept[name, member.id] = incarnation, version
        return ""

    async def flush(self) -> None:
        """Waits until the last snapshots are sent, 3 s at most."""
        if self._sending:
            await asyncio.wait(self._sending.values(), timeout=FLUSH_TIMEOUT_S)

    async def close(self) -> None:
        """Stops sending."""
        await self._tasks.close()

    @staticmethod
    def _holders(name: str, members: Collection[int]) -> list[int]:
        """Returns the nodes that keep the snapshots of a daemon, the best first. All nodes choose the same."""
        return rendezvous.holders(f"snapshot/{name}", members, ASKED_MAX)

    # --- for other nodes

    def _newest(self, name: str) -> tuple[SnapshotVersion | None, int]:
        """Returns the version of the newest snapshot that this node has of a daemon, and its age in milliseconds."""
        own, kept = self._own.version(name), self._files.version(name)
        if kept is not None and (own is None or own < kept[0]):
            return kept
        return own, 0 if own is None else self._own.age_ms(name)

    async def _serve_newest(self, link: Link, request: SnapshotRequest) -> NewestSnapshotResponse:
        """Returns the `version` of the newest snapshot here, its age, and whether the daemon `runs` here and saves
        snapshots."""
        name = _daemon_of(request)
        version, age_ms = self._newest(name)
        runs = name in self._own.moving and self._own.runs(name)
        return {"version": None if version is None else version.encode(), "runs": runs, "age_ms": age_ms}

    async def _serve_offer(self, link: Link, request: OfferSnapshotRequest) -> OfferSnapshotResponse:
        """Fetches a snapshot from the node that offers it, unless this one has a newer one. Returns the `newest` version."""
        name = _daemon_of(request)
        offered = SnapshotVersion.decode(request["version"])
        newest, _ = self._newest(name)
        if newest is None or newest < offered:
            if (own := self._own.version(name)) is not None and own.replaced_by(offered):
                self.replaced.publish(name, offered.node)
            refuse_if_stalled()
            newest, data = await self.fetch(link.login.node or 0, name)
            async with self._writing:
                if (kept := self._files.version(name)) is None or kept[0] < newest:
                    await write_in_order(self._files.write, name, newest, data)
        return {"newest": newest.encode()}

    async def _serve_snapshot(self, link: Link, request: SnapshotRequest) -> AsyncGenerator[object, None]:
        """Yields the version of the newest snapshot here, then its data."""
        name = _daemon_of(request)
        own, kept = self._own.version(name), self._files.version(name)
        if own is not None and (kept is None or kept[0] <= own):
            try:
                version, data = own, await run_on_disk(self._own.read, name)
            except OSError as error:
                raise disk_refusal(error, "the snapshot") from error
        elif (found := await run_on_disk(self._files.read, name)) is not None:
            version, data = found
        else:
            raise RemoteError("no snapshot")
        yield version.encode()
        for at in range(0, len(data), CHUNK_BYTES):
            yield data[at : at + CHUNK_BYTES]

    def methods(self) -> dict[str, Handler]:
        return {
            **NEWEST_SNAPSHOT.serve(self._serve_newest),
            **OFFER_SNAPSHOT.serve(self._serve_offer),
            **SNAPSHOT.serve(self._serve_snapshot),
        }


def _daemon_of(request: SnapshotRequest) -> str:
    """Returns the name of a daemon in a call."""
    name = request["name"]
    if not DAEMON_NAME.fullmatch(name):
        raise RemoteError(f"{name[:64]!r}: not a valid daemon name")
    return name
