"""Detects two hosts with the same node key, which happens when a disk image is cloned.

The mesh would treat both hosts as one node, and that node's chain would fork. A node that starts at a new address
therefore first connects to its previous address, and refuses to start if its own key responds there. It keeps refusing
on later starts, when the original may only be rebooting. If both hosts run anyway, the members that receive reports
from both report the duplicate.
"""

import asyncio
import contextlib
import logging
import time
from collections.abc import Callable, Container, Sequence

import msgspec

from agent.context.node_context import NodeContext
from agent.context.node_folder import REFUSED_COPY
from agent.protocol.ops.job_args import JobArgs
from agent.protocol.ops.message import Op
from agent.system.home import write_private
from discovery.bounded_dict import BoundedDict
from discovery.error_log import log_and_ignore
from discovery.errors import LocalError, QuarterdeckError, Refused
from discovery.identity import Identity, id_text
from discovery.links import dial
from discovery.member import Addr, addr_text
from discovery.text import clean

logger = logging.getLogger(__name__)


LAST_ADDRS = "last_addrs"
CONNECT_TIMEOUT_S = 1.0
REPORT_MAX_AGE_S = 90.0
"""Lifetime of a process report: six push/pull periods, within which every running process has reported again."""
PROCESS = "node process"
"""Pseudo chain name under which a node sends its name, address and start time in a push/pull."""
TWINS = "node twins"
"""Pseudo chain name under which a node sends the duplicate identities that it has detected in a push/pull."""
FINDINGS_MAX = 32
REMEDY = "stop the copy, and give it a new key there with `qd rekey`"


async def refuse_duplicate(context: NodeContext, addrs: Sequence[Addr], own_calls: Callable[[], int]) -> None:
    """Raises LocalError at startup if this host is a clone of another host with the same node key.

    The host is a clone if another process responds with this node's key at the node's previous address, or did so at an
    earlier start. `addrs` are the current addresses, which are saved for the next start.

    A previous address may still lead to this very process. `own_calls()` reveals that case: it counts the logins to
    this process with its own key, so it increases when the process connects to itself.
    """
    identity = context.identity
    journal = context.journal
    name = context.name
    marker = context.folder.path / REFUSED_COPY
    fix = (
        f"it can't join the mesh until `qd rekey {name}` gives it a new key or, if the original no longer exists, "
        "until `qd deploy` of this host finds no other node with its key"
    )
    # The marker exists only if an earlier start found the original host. Without it, OSError ends this block.
    with contextlib.suppress(OSError):
        if context.folder.fresh:
            # The node has just generated a new key, so it is no longer a clone.
            marker.unlink()
        original_addr = marker.read_text(errors="replace").strip()[:80]
        raise LocalError(
            f"node {name}: has run at {original_addr} with the same key, so this disk is a copy; {fix}"
        )

    own_addrs = [(str(host), int(port)) for host, port in addrs]
    last_addrs = journal.get(LAST_ADDRS, [], list[Addr])
    old_addrs = [addr for addr in last_addrs if addr not in own_addrs]
    if context.bind_scope is not None:
        # Keep only the addresses that are reachable from the interface or network in `bind`.
        old_addrs = [addr for addr in old_addrs if context.bind_scope.source_for(addr[0])]
    results = await asyncio.gather(*(_has_own_key(addr, identity) for addr in old_addrs))
    for addr in [addr for addr, has_key in zip(old_addrs, results, strict=True) if has_key]:
        # Connect again, one address at a time, to find out whether the responder is this process itself.
        calls_before = own_calls()
        if await _has_own_key(addr, identity) and own_calls() == calls_before:
            with log_and_ignore(logger, "marking this disk as a copy", OSError, LocalError):
                write_private(marker, f"{addr_text(addr)}\n".encode())
            raise LocalError(
                f"node {name}: already runs at {addr_text(addr)} with the same key, so this disk is a copy; {fix}"
            )
    journal.set_urgently({LAST_ADDRS: own_addrs})


async def _has_own_key(addr: Addr, identity: Identity) -> bool:
    """Returns True if the node at an address has this node's key. A server proves its key even if it refuses the login."""
    try:
        link = await dial(
            addr, identity=identity, username="member", expect_pub=identity.pub, timeout_s=CONNECT_TIMEOUT_S
        )
    except Refused as error:
        return error.code == "login"
    except QuarterdeckError:
        return False
    await link.close()
    return True


def encode_process(name: str, addr: str, start_ms: int) -> bytes:
    """Serializes a node's name, address and start time, from which other members detect cloned hosts."""
    return msgspec.msgpack.encode((name, addr, start_ms))


class DuplicateIdentity:
    """Detects cloned hosts, which share a node id, from the name, address and start time that members send.

    Two hosts with the same id never contact each other, so only a third member can detect them. Members therefore pass
    the detected duplicates on.
    """

    def __init__(
        self, on_duplicate: Callable[[str], object], now: Callable[[], float] = time.monotonic
    ) -> None:
        """`on_duplicate` is called with a message, once for each pair of hosts that share a key."""
        self._on_duplicate = on_duplicate
        self._now = now
        self._reports = BoundedDict[int, list[tuple[int, str, float]]]()
        """Recent (start time, host description, arrival time) reports by node id, oldest first."""
        self._duplicates: dict[int, tuple[str, float]] = {}
        """(description of both hosts, time of the last detection) by node id."""

    def observe(self, node: int, report: bytes) -> None:
        """Records a member's name, address and start time, and checks whether two hosts use its node id.

        `report` comes from `encode_process`. The start times A, B mean a restart. The sequence A, B, A means that two
        processes are running at once.
        """
        try:
            name, addr, start = msgspec.msgpack.decode(report, type=tuple[str, str, int])
        except msgspec.MsgspecError, ValueError:
            return
        host = f"{name[:128]} at {addr[:80]}"
        now = self._now()
        others = []
        same_process_at = None
        for earlier in self._reports.get(node, ()):
            earlier_start, _, arrived_at = earlier
            if earlier_start == start:
                same_process_at = arrived_at
            elif now - arrived_at < REPORT_MAX_AGE_S:
                others.append(earlier)

        if others and same_process_at is not None:
            _, other_host, other_at = others[-1]
            # Another process has reported between two reports of this process, so both are running.
            if other_at > same_process_at:
                self._add(node, " and ".join(sorted((other_host, host))), now)
        self._reports[node] = [*others[-3:], (start, host, now)]

    def findings(self) -> bytes:
        """Serializes the recently detected duplicates, for `merge` on another node."""
        duplicates = [(node, hosts, self._now() - at_s) for node, (hosts, at_s) in self._recent().items()]
        return msgspec.msgpack.encode(duplicates[:FINDINGS_MAX])

    def merge(self, findings: bytes) -> None:
        """Merges the duplicates that a member has detected. Their age is preserved, so they expire everywhere at once."""
        with log_and_ignore(logger, "decoding a member's duplicates", msgspec.MsgspecError, ValueError):
            duplicates = msgspec.msgpack.decode(findings, type=list[tuple[int, str, float]])
            for node, hosts, age_s in duplicates[:FINDINGS_MAX]:
                if 0 <= age_s < REPORT_MAX_AGE_S and len(self._recent()) <= FINDINGS_MAX:
                    self._add(node, hosts, self._now() - age_s)

    def _add(self, node: int, hosts: str, at_s: float) -> None:
        hosts = clean(hosts[:440])
        _, detected_at = self._recent().get(node, (None, None))
        if detected_at is None:
            self._on_duplicate(_problem_text(hosts))
        if detected_at is None or detected_at < at_s:
            self._duplicates[node] = (hosts, at_s)

    def _recent(self) -> dict[int, tuple[str, float]]:
        now = self._now()
        self._duplicates = {
            node: (hosts, at_s)
            for node, (hosts, at_s) in self._duplicates.items()
            if now - at_s < REPORT_MAX_AGE_S
        }
        return self._duplicates

    def problems(self) -> list[str]:
        """Returns a message for each pair of hosts that have recently used the same node key."""
        return [_problem_text(hosts) for hosts, _ in self._recent().values()]

    def refuse_twins(self, nodes: Container[str]) -> None:
        """Raises Refused with the code `twins` if any id in `nodes` is shared by two cloned hosts.

        A command for that id could reach either host. The error message has both addresses.
        """
        for node, (hosts, _) in self._recent().items():
            if id_text(node) in nodes:
                raise Refused(
                    "twins", f"{hosts} have the same key, so a command could reach either; {REMEDY}"
                )

    def check_op(self, op: Op) -> None:
        """Raises Refused with the code `twins` if an operation targets a node id that two cloned hosts share."""
        if isinstance(op.args, JobArgs):
            self.refuse_twins(op.args.hosts)
        elif not op.mesh_wide:
            self.refuse_twins([op.message.target])


def _problem_text(hosts: str) -> str:
    return f"{hosts} have the same key: {REMEDY}"
