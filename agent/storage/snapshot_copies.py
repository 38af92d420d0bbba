"""Replicates daemon snapshots. A node offers each new snapshot to two other nodes, which fetch it."""

import asyncio
import contextlib
import logging
from collections.abc import AsyncGenerator, Collection, Iterable
from dataclasses import dataclass
from functools import partial

from agent.chain.replication import rendezvous
from agent.daemons.daemon_api import SNAPSHOT_MAX_BYTES
from agent.mesh.network.router import Router
from agent.programs.supervisor.former_daemons import DAEMON_NAME
from agent.protocol.api.copies import (
    NEWEST_SNAPSHOT,
    OFFER_SNAPSHOT,
    SNAPSHOT,
    NewestSnapshotResponse,
    OfferSnapshotRequest,
    OfferSnapshotResponse,
    SnapshotRequest,
)
from agent.spec.placement import Candidate
from agent.spec.secret_rights import may_use_secrets
from agent.spec.selector import read_selector
from agent.spec.spec_file import FleetSpec
from agent.storage.disk_errors import disk_refusal
from agent.storage.local_snapshots import LocalSnapshots
from agent.storage.member_fitness import (
    LacksSecrets,
    backup_candidates,
    live_hosts,
    require_backup_right,
)
from agent.storage.snapshot_files import SnapshotFiles
from agent.storage.snapshot_version import SnapshotReport, SnapshotVersion
from agent.system.files.disk_threads import refuse_if_stalled, run_on_disk, write_in_order, write_later
from agent.system.runtime.tasks import PEER_ERRORS, Tasks
from discovery.bounded_dict import BoundedDict
from discovery.errors import QuarterdeckError, Refused, RemoteError
from discovery.links import Handler, Link
from discovery.member import Member
from discovery.swim import Swim
from discovery.topic import Topic

logger = logging.getLogger(__name__)

BACKUP_NODES = 2
CANDIDATES_MAX = 8
REQUEST_TIMEOUT_S = 2.0
FETCH_TIMEOUT_S = 60.0
REPORT_AFTER_FAILURES = 3
FLUSH_TIMEOUT_S = 3.0
CHUNK_BYTES = 256 * 1024


@dataclass(eq=False)
class SnapshotCopies:
    """Sends the snapshots of this node's daemons to other nodes, and stores the snapshots that they send."""

    local: LocalSnapshots
    files: SnapshotFiles
    swim: Swim
    router: Router
    lacks_secrets: LacksSecrets

    def __post_init__(self) -> None:
        self._spec = FleetSpec()
        self._sending: dict[str, asyncio.Task[None]] = {}
        self._acknowledged = BoundedDict[tuple[str, int], tuple[int, SnapshotVersion]]()
        """Maps (daemon, node id) to (the node's incarnation, the last snapshot version that the node acknowledged)."""
        self._under_replicated: dict[str, int] = {}
        """Daemons whose latest snapshot has too few copies, with the number of attempts in which no node accepted it."""
        self._last_candidates: dict[int, int] = {}
        """Nodes that could keep snapshots at the last check, with their incarnations."""
        self._write_lock = asyncio.Lock()
        self._tasks = Tasks("copies", PEER_ERRORS)
        self.replaced: Topic[[str, int]] = Topic()
        """Published with (daemon, reporting node id) when a local daemon has a newer instance on another node."""
        self.failed: Topic[[str, str]] = Topic()
        """Published with (daemon, reason) when a snapshot can't be copied to any other node."""

    def apply_spec(self, spec: FleetSpec) -> None:
        """Updates the set of daemons with replicated snapshots from a new spec, and deletes obsolete copies."""
        self.local.moving = frozenset(daemon.name for daemon in spec.daemon if daemon.moves_snapshot)
        self._spec = spec
        self.delete_old(spec)

    def rights_changed(self) -> None:
        """Deletes the snapshots of other nodes' daemons if this node may no longer keep them."""
        if self.lacks_secrets(self.swim.local.id):
            write_later((self.files, "all"), self.files.delete_all)

    def delete_old(self, spec: FleetSpec) -> None:
        """Schedules the deletion of the snapshot copies that the spec no longer needs."""
        moving = {daemon.name for daemon in spec.daemon if daemon.moves_snapshot}
        staying = {daemon.name for daemon in spec.daemon} - moving
        write_later(self.files, partial(self.files.clean, moving, staying))

    # --- requests to other nodes

    def may_exist(self, name: str) -> bool:
        """Returns True if a copy of the daemon's snapshot is stored here, or any other host is live and could have one."""
        return bool(live_hosts(self.swim.members)) or self.files.version(name) is not None

    async def collect_reports(self, name: str) -> tuple[list[SnapshotReport], list[int]]:
        """Queries a daemon's backup nodes, and the nodes that started it, for their newest snapshot versions.

        Returns (reports, ids of the nodes that didn't respond). The reports include any copy on this node.
        """
        members = live_hosts(self.swim.members)
        reports = []
        unresponsive = []
        stored = self.files.version(name)
        if stored is not None:
            version, age_ms = stored
            reports.append(SnapshotReport(self.swim.local.id, version, age_ms=age_ms))

        queried = set[int]()
        keepers = backup_candidates(members, self.lacks_secrets)
        # A host that keeps no copies may still run the daemon, and have the only snapshot.
        batch = {*self._holders(name, keepers), *self._holders(name, members.keys() - keepers.keys())}
        while batch:
            queried |= batch
            responses = await asyncio.gather(*(self._request_report(members[node], name) for node in batch))
            for node, response in zip(batch, responses, strict=True):
                if response is None:
                    unresponsive.append(node)
                else:
                    reports.append(response)
            # The node that started the daemon may have a newer snapshot, or may still be running it.
            starters = {report.version.node for report in reports if report.version is not None}
            batch = (starters & members.keys()) - queried
        return reports, unresponsive

    async def _request_report(self, member: Member, name: str) -> SnapshotReport | None:
        """Returns a member's report on its newest snapshot of a daemon, or None if it doesn't respond."""
        try:
            async with asyncio.timeout(REQUEST_TIMEOUT_S):
                response, _ = await self.router.call(
                    member, NEWEST_SNAPSHOT, SnapshotRequest(name=name), REQUEST_TIMEOUT_S
                )
            match response:
                case {"version": version, "runs": bool(runs), "age_ms": int(age_ms)}:
                    decoded = None if version is None else SnapshotVersion.decode(version)
                    return SnapshotReport(member.id, decoded, runs, age_ms)
        # A node that refuses the call won't supply a snapshot either.
        except (Refused, RemoteError) as error:
            logger.debug(
                "daemon %s: no snapshot report from %016x: %s", name, member.id, type(error).__name__
            )
        except (QuarterdeckError, TimeoutError) as error:
            logger.debug("daemon %s: no response from %016x: %s", name, member.id, type(error).__name__)
            return None
        return SnapshotReport(member.id, None)

    async def fetch(self, node: int, name: str) -> tuple[SnapshotVersion, bytes]:
        """Returns (version, data) of the newest snapshot that a node has of a daemon."""
        if node == self.swim.local.id:
            stored = await run_on_disk(self.files.read, name)
            if stored is None:
                raise RemoteError("the copy on this node is damaged")
            return stored

        member = self.swim.present.get(node)
        if member is None:
            raise RemoteError("the node has gone")
        version = None
        data = bytearray()
        try:
            async with asyncio.timeout(FETCH_TIMEOUT_S):
                link, _ = await self.router.link_to(member)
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
        """Starts replicating a daemon's snapshot. Called when the daemon starts, saves a snapshot or exits."""
        if name in self.local.moving and name not in self._sending:
            self._sending[name] = self._tasks.spawn(self._send(name))

    def check(self, running: Iterable[str]) -> None:
        """Replicates the snapshot of each `running` daemon again if its file has changed or it has too few copies.

        This catches snapshots that a daemon saved without reporting it. If the set of live hosts has changed, every
        running daemon's snapshot is replicated again.
        """
        running = self.local.moving.intersection(running)
        if not running:
            return
        members = backup_candidates(self.swim.members, self.lacks_secrets)
        candidates = {node: member.record.incarnation for node, member in members.items()}
        have_hosts_changed = candidates != self._last_candidates
        self._last_candidates = candidates
        for name in running:
            if have_hosts_changed or name in self._under_replicated or self.local.has_changed(name):
                self.changed(name)

    async def _send(self, name: str) -> None:
        sent = None
        try:
            while (version := self.local.version(name)) not in (None, sent):
                assert version is not None
                sent = version
                await self._offer(name, version)
            size = self.local.size(name)
            if size > SNAPSHOT_MAX_BYTES:
                self._count_failure(
                    name, f"its snapshot has {size:,} bytes, so the last one within 16 MiB is used"
                )
        finally:
            del self._sending[name]

    async def _offer(self, name: str, version: SnapshotVersion) -> None:
        """Offers a snapshot to the candidates in order, until BACKUP_NODES of them have stored it."""
        members = backup_candidates(self.swim.members, self.lacks_secrets)
        own_host = self.swim.local.record.host
        remaining = sorted(
            self._holders(name, members), key=lambda node: members[node].record.host == own_host
        )
        copy_count = 0
        refusal = ""
        while remaining and copy_count < BACKUP_NODES:
            batch = remaining[: BACKUP_NODES - copy_count]
            remaining = remaining[BACKUP_NODES - copy_count :]
            refusals = await asyncio.gather(*(self._offer_to(members[node], name, version) for node in batch))
            copy_count += refusals.count("")
            refusal = next(filter(None, refusals), refusal)

        if copy_count == 0 and refusal:
            self._count_failure(name, f"its snapshot is kept on this host only: {refusal}")
        elif copy_count >= min(BACKUP_NODES, len(members)):
            self._under_replicated.pop(name, None)
        else:
            self._under_replicated[name] = 0

    def _count_failure(self, name: str, reason: str) -> None:
        """Counts a failure to replicate a snapshot, and publishes `failed` when REPORT_AFTER_FAILURES is reached."""
        self._under_replicated[name] = failures = self._under_replicated.get(name, 0) + 1
        if failures == REPORT_AFTER_FAILURES:
            self.failed.publish(name, reason)

    async def _offer_to(self, member: Member, name: str, version: SnapshotVersion) -> str:
        """Offers a snapshot to a member that doesn't have it yet. Returns an error message, or "" on success."""
        incarnation = member.record.incarnation
        if self._acknowledged.get((name, member.id)) == (incarnation, version):
            return ""
        request = OfferSnapshotRequest(name=name, version=version.encode())
        try:
            response, _ = await self.router.call(member, OFFER_SNAPSHOT, request, FETCH_TIMEOUT_S)
            newest = SnapshotVersion.decode(response.get("newest"))
        except QuarterdeckError as error:
            logger.debug(
                "daemon %s: offering a snapshot to %016x failed: %s", name, member.id, type(error).__name__
            )
            return f"{member.record.name}: {error}"

        if version.replaced_by(newest):
            self.replaced.publish(name, member.id)
        else:
            self._acknowledged[name, member.id] = incarnation, version
        return ""

    async def flush(self) -> None:
        """Waits up to FLUSH_TIMEOUT_S for the snapshot transfers in progress to finish."""
        if self._sending:
            await asyncio.wait(self._sending.values(), timeout=FLUSH_TIMEOUT_S)

    async def close(self) -> None:
        await self._tasks.close()

    @staticmethod
    def _holders(name: str, members: Collection[int]) -> list[int]:
        """Returns the candidates for storing a daemon's snapshots, in an order that is the same on every node."""
        return rendezvous.holders(f"snapshot/{name}", members, CANDIDATES_MAX)

    # --- requests from other nodes

    def _newest(self, name: str) -> tuple[SnapshotVersion | None, int]:
        """Returns the version of the newest snapshot that this node has of a daemon, and its age in milliseconds."""
        own = self.local.version(name)
        backup = self.files.version(name)
        if backup is not None and (own is None or own < backup[0]):
            return backup
        return own, 0 if own is None else self.local.age_ms(name)

    def _may_read(self, node: int, name: str) -> bool:
        """Returns True if a node may download a daemon's snapshot, because it may store backups or may run that daemon."""
        if not self.lacks_secrets(node):
            return True
        member = self.swim.members.get(node)
        daemon = next((daemon for daemon in self._spec.daemon if daemon.name == name), None)
        if member is None or daemon is None or member.record.runs_no_programs:
            return False
        record = member.record
        host = Candidate(
            node, record.name, record.kind, record.tags, workstation=record.workstation, lacks_secrets=True
        )
        return read_selector(daemon.on).matches(host) and may_use_secrets(daemon, host)

    async def _serve_newest(self, link: Link, request: SnapshotRequest) -> NewestSnapshotResponse:
        """Responds with the version and age of the newest local snapshot, and whether the daemon is running here."""
        name = _daemon_of(request)
        version, age_ms = self._newest(name)
        runs = name in self.local.moving and self.local.runs(name)
        return {"version": None if version is None else version.encode(), "runs": runs, "age_ms": age_ms}

    async def _serve_offer(self, link: Link, request: OfferSnapshotRequest) -> OfferSnapshotResponse:
        """Fetches an offered snapshot if it is newer than the local one, and responds with the newest version."""
        name = _daemon_of(request)
        require_backup_right(self.swim, self.lacks_secrets)
        offered = SnapshotVersion.decode(request["version"])
        newest, _ = self._newest(name)
        if newest is None or newest < offered:
            own = self.local.version(name)
            if own is not None and own.replaced_by(offered):
                self.replaced.publish(name, offered.node)
            refuse_if_stalled()
            newest, data = await self.fetch(link.login.node or 0, name)
            async with self._write_lock:
                # A concurrent offer may have stored a newer version during the download.
                backup = self.files.version(name)
                if backup is None or backup[0] < newest:
                    await write_in_order(self.files.write, name, newest, data)
        return {"newest": newest.encode()}

    async def _serve_snapshot(self, link: Link, request: SnapshotRequest) -> AsyncGenerator[object]:
        """Yields the version of the newest snapshot here, then its data."""
        name = _daemon_of(request)
        if not self._may_read(link.login.node or 0, name):
            raise Refused(
                "no_secrets", "a host admitted with --no-secrets gets only the snapshots that it can use"
            )
        own = self.local.version(name)
        backup = self.files.version(name)
        if own is not None and (backup is None or backup[0] <= own):
            try:
                version = own
                data = await run_on_disk(self.local.read, name)
            except OSError as error:
                raise disk_refusal(error, "the snapshot") from error
        elif (snapshot := await run_on_disk(self.files.read, name)) is not None:
            version, data = snapshot
        else:
            raise RemoteError("no snapshot")
        yield version.encode()
        for start in range(0, len(data), CHUNK_BYTES):
            yield data[start : start + CHUNK_BYTES]

    def methods(self) -> dict[str, Handler]:
        return {
            **NEWEST_SNAPSHOT.serve(self._serve_newest),
            **OFFER_SNAPSHOT.serve(self._serve_offer),
            **SNAPSHOT.serve(self._serve_snapshot),
        }


def _daemon_of(request: SnapshotRequest) -> str:
    """Returns the request's daemon name. Raises RemoteError if the name is invalid."""
    name = request["name"]
    if not DAEMON_NAME.fullmatch(name):
        raise RemoteError(f"{name[:64]!r}: not a valid daemon name")
    return name
