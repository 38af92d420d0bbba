"""Detects two hosts with one identity: a disk image that was copied with the node's key in it.

A mesh takes them for one node in two places, and their chain forks as soon as both write it. So a node that starts at
another address first asks at its last address, and doesn't start if its own key answers there, nor later, when
the original may only be rebooting. If both run all the same, the members that get reports from both say so.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Callable, Container, Sequence

import msgspec

from agent.context.node_context import NodeContext
from agent.context.node_folder import REFUSED_COPY
from agent.core.ops.job_args import JobArgs
from agent.core.ops.message import Op
from agent.core.safe_text import clean
from agent.process.home import write_private
from discovery.bounded_dict import BoundedDict
from discovery.errors import LocalError, QuarterdeckError, Refused
from discovery.identity import Identity, id_text
from discovery.links import dial
from discovery.member import Addr, addr_text

LAST_ADDRS = "last_addrs"
CONNECT_TIMEOUT_S = 1.0
REPORT_MAX_AGE_S = 90.0
"""Six times the push/pull period: every running process has reported by then."""
PROCESS = "node process"
"""The name under which a node reports its process among its notes on chains. It is no chain."""
TWINS = "node twins"
"""The same for the twins that it knows of."""
FINDINGS_MAX = 32
REMEDY = "stop the copy, and give it a new key there with `qd rekey`"


async def refuse_duplicate(me: NodeContext, addrs: Sequence[Addr], own_calls: Callable[[], int]) -> None:
    """Raises LocalError when this node's key answers at its last address from another process, or did so at an
    earlier start: both would fork its feeds.

    `addrs` are its present addresses, saved for the next start. `own_calls()` returns how often this node was called
    with its own key: if that number grows, the old address still leads to this process.
    """
    identity, journal, name = me.identity, me.journal, me.name
    marker = me.place.path / REFUSED_COPY
    cure = (
        f"it can't join the mesh until `qd rekey {name}` gives it a new key or, if the original no longer exists, "
        "until `qd deploy` of this host finds no other node with its key"
    )
    with contextlib.suppress(OSError):
        if me.place.fresh:
            marker.unlink()
        where = marker.read_text(errors="replace").strip()[:80]
        raise LocalError(f"node {name}: has run at {where} with the same key, so this disk is a copy; {cure}")
    own_addrs = [(str(host), int(port)) for host, port in addrs]
    last_addrs = journal.get(LAST_ADDRS, [], list[Addr])
    old_addrs = [addr for addr in last_addrs if addr not in own_addrs]
    if me.bind_scope is not None:
        old_addrs = [addr for addr in old_addrs if me.bind_scope.source_for(addr[0])]
    answered = await asyncio.gather(*(_has_own_key(addr, identity) for addr in old_addrs))
    for addr in [addr for addr, has_key in zip(old_addrs, answered, strict=True) if has_key]:
        calls_before = own_calls()
        if await _has_own_key(addr, identity) and own_calls() == calls_before:
            with contextlib.suppress(OSError, LocalError):  # a full disk
                write_private(marker, f"{addr_text(addr)}\n".encode())
            raise LocalError(
                f"node {name}: already runs at {addr_text(addr)} with the same key, so this disk is a copy; {cure}"
            )
    journal.set_urgently({LAST_ADDRS: own_addrs})


async def _has_own_key(addr: Addr, identity: Identity) -> bool:
    """Returns True if the node at this address has the same key as this one. It proves its key before it checks
    ours."""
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
    """Returns the report that a node sends about its own process."""
    return msgspec.msgpack.encode((name, addr, start_ms))


class DuplicateIdentity:
    """Compares the reports that members send about their own process at each push/pull, with their notes on chains:
    name, address and start time. Members pass on what they have found, because twins never hear from each other."""

    def __init__(
        self, on_duplicate: Callable[[str], object], now: Callable[[], float] = time.monotonic
    ) -> None:
        """`on_duplicate` is called once with a sentence for each pair of hosts."""
        self._on_duplicate = on_duplicate
        self._now = now
        self._reports = BoundedDict[int, list[tuple[int, str, float]]]()
        """By node id: start time, host, and when the report arrived, the newest last."""
        self._duplicates: dict[int, tuple[str, float]] = {}
        """By node id: both hosts, and when they were last seen."""

    def observe(self, node: int, report: bytes) -> None:
        """Takes the report of a member, made by `encode_process`. A new start time means a restart. An old start time
        that returns after a newer one means a second host."""
        try:
            name, addr, start = msgspec.msgpack.decode(report, type=tuple[str, str, int])
        except (msgspec.MsgspecError, ValueError):
            return
        host = f"{name[:128]} at {addr[:80]}"
        now = self._now()
        others = [
            one for one in self._reports.get(node, ()) if now - one[2] < REPORT_MAX_AGE_S and one[0] != start
        ]
        same = [one for one in self._reports.get(node, ()) if one[0] == start]
        if others and same and others[-1][2] > same[-1][2]:
            self._add(node, " and ".join(sorted((others[-1][1], host))), now)
        self._reports[node] = [*others[-3:], (start, host, now)]

    def findings(self) -> bytes:
        """Returns the twins that this node knows of, for `merge` on another one."""
        found = [(node, hosts, self._now() - at_s) for node, (hosts, at_s) in self._recent().items()]
        return msgspec.msgpack.encode(found[:FINDINGS_MAX])

    def merge(self, findings: bytes) -> None:
        """Takes the `findings` of a member. Their age stays, so they end everywhere at the same time."""
        with contextlib.suppress(msgspec.MsgspecError, ValueError):
            found = msgspec.msgpack.decode(findings, type=list[tuple[int, str, float]])
            for node, hosts, age_s in found[:FINDINGS_MAX]:
                if 0 <= age_s < REPORT_MAX_AGE_S and len(self._recent()) <= FINDINGS_MAX:
                    self._add(node, hosts, self._now() - age_s)

    def _add(self, node: int, hosts: str, at_s: float) -> None:
        hosts = clean(hosts[:440])
        if (known := self._recent().get(node)) is None:
            self._on_duplicate(_sentence(hosts))
        if known is None or known[1] < at_s:
            self._duplicates[node] = (hosts, at_s)

    def _recent(self) -> dict[int, tuple[str, float]]:
        now = self._now()
        self._duplicates = {
            node: report for node, report in self._duplicates.items() if now - report[1] < REPORT_MAX_AGE_S
        }
        return self._duplicates

    def problems(self) -> list[str]:
        """Returns a sentence for each pair of hosts that have reported the same key lately."""
        return [_sentence(hosts) for hosts, _ in self._recent().values()]

    def refuse_twins(self, nodes: Container[str]) -> None:
        """Raises Refused `twins`, with both addresses, if two hosts have one of these ids."""
        for node, (hosts, _) in self._recent().items():
            if id_text(node) in nodes:
                raise Refused(
                    "twins", f"{hosts} have the same key, so a command could reach either; {REMEDY}"
                )

    def check_op(self, op: Op) -> None:
        """Raises Refused `twins` for an op that acts on twins."""
        if isinstance(op.args, JobArgs):
            self.refuse_twins(op.args.hosts)
        elif not op.mesh_wide:
            self.refuse_twins([op.message.target])


def _sentence(hosts: str) -> str:
    return f"{hosts} have the same key: {REMEDY}"
