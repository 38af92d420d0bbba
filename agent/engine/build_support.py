"""Support of the nodes' builds for what is about to be committed: a spec, an order for a host that is off, a role.

Each node says itself which spec it can read; for version 0.1.0, which has no such method, this is derived. A node that can't
read a spec would keep running the one before it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Mapping, Sequence
from typing import Any

from agent.core.rights import require_max_role
from agent.core.spec import compat
from agent.core.spec.parser import read_spec
from agent.mesh.inventory.inventory import Inventory
from agent.mesh.network.call_params import mapping, octets
from agent.mesh.network.router import Router
from discovery.errors import LocalError, QuarterdeckError, Refused
from discovery.identity import id_text
from discovery.levels import ORDERS, ROLE_APPEND, supports, too_old
from discovery.links import Link
from discovery.member import Member
from discovery.sshkey import Certificate
from discovery.sshsig import SignerKey
from discovery.swim import Swim

METHOD = "reads_spec"
ASK_TIMEOUT_S = 1.0
MAX_NAMED = 8
TRIALS = "own_unconfirmed"
"""Method by which a node reports which spec is on trial there."""
CONFIRM_TIMEOUT_S = 2.0
NO_HOSTS = ("console",)
"""Kinds of nodes that run nothing of the spec."""


async def reads_spec(link: Link, params: Any) -> Any:
    """Returns `{why}`: the reason why this build can't read the spec in `content`, or None if it can."""
    try:
        read_spec(octets(params, "content").decode())
    except (LocalError, UnicodeDecodeError) as why:
        return {"why": str(why)}
    return {"why": None}


OLD: frozenset[str] = frozenset({"old build"})
"""Answer of a node of an older build."""


class BuildSupport:
    """Checks if the nodes of this mesh support a record that is about to be committed."""

    def __init__(self, swim: Swim, router: Router, inventory: Inventory) -> None:
        self._swim = swim
        self._router = router
        self._inventory = inventory

    async def refuse_unread(self, content: bytes) -> None:
        """Raises Refused `old_build` with the names of live nodes that can't read a spec which this node reads. Nodes
        that don't answer are skipped: they read the spec in force when they are back."""
        news = compat.unsupported_keys(content.decode())
        if news is None:
            return  # every version reads the spec
        await self._refuse_old_builds(content, news)

    def hosts(self) -> dict[str, str]:
        """Returns the names of the other hosts in view that run daemons, by id."""
        others = (member for member in self._swim.members.values() if member is not self._swim.local)
        records = (member.record for member in others if member.present)
        return {id_text(r.id): r.name for r in records if r.kind not in NO_HOSTS and not r.workstation}

    async def refuse_without_trial(self) -> None:
        """Raises Refused `old_build` with the names of live nodes that can't go back to an earlier spec by themselves."""
        hosts = self.hosts()
        answers = await asyncio.gather(*(self._trials(int(node, 16)) for node in hosts))
        old = [name for name, answer in zip(hosts.values(), answers, strict=True) if answer is OLD]
        if old:
            raise Refused("old_build", too_old(*old, to="go back to the spec before by itself"))

    async def refuse_unanswered(self, confirm_id: str, hosts: Mapping[str, str]) -> None:
        """Raises Refused `no_answer` or `too_late` unless each of these hosts (name by id) still has this spec on trial."""
        answers = await asyncio.gather(*(self._trials(int(node, 16)) for node in hosts))
        found = list(zip(hosts.values(), answers, strict=True))
        if silent := [name for name, answer in found if answer is None]:
            raise Refused(
                "no_answer",
                f"{_names(silent)}: no answer, so nothing is confirmed; all hosts go back to the spec before when the "
                "time is over",
            )
        if gone := [name for name, answer in found if answer is not OLD and confirm_id not in (answer or ())]:
            raise Refused("too_late", f"{_names(gone)}: went back to the spec before already")

    async def _trials(self, node: int) -> Collection[str] | None:
        """Returns the ids of the changes that wait on a node, OLD for an older build, or None without an answer."""
        member = self._swim.members.get(node)
        if member is None or not member.present:
            return None
        try:
            answer, _ = await self._router.call(member, TRIALS, {}, CONFIRM_TIMEOUT_S)
            rows = mapping(answer).get("rows")
        except Refused as why:
            return OLD if why.code == "unknown_method" else None
        except QuarterdeckError:
            return None
        return (
            {str(row.get("id")) for row in rows if isinstance(row, dict)} if isinstance(rows, list) else None
        )

    def refuse_old_host(self, node: int) -> None:
        """Raises Refused `old_build` for a host that would not obey an order when it is back, by its last record."""
        entry = self._inventory.entry(node)
        if entry is not None and not supports(entry.record, ORDERS):
            raise Refused(
                "old_build",
                f"{entry.record.name} ran an older version when it was last seen, which can't do this; try again when it "
                "is back",
            )

    def refuse_limited(self, node: int, needed: str, what: str) -> None:
        """Raises Refused `max_role` for a host that doesn't allow the role `needed`, by its last record."""
        swim = self._swim
        known = swim.local if node == swim.local.id else swim.members.get(node) or self._inventory.entry(node)
        if known is not None:
            require_max_role(known.record.name, known.record.max_role, needed, what)

    def refuse_role_append(self, *, instead: bool) -> None:
        """Raises Refused `old_build` with the names of nodes that don't know the role `append`. They ignore such a grant. If
        the key gets it `instead` of another role, it would keep that one there, so hosts that are away count, too."""
        records = [member.record for member in self._swim.members.values() if member.present]
        if instead:
            records += [entry.record for entry in self._inventory.away()]
        old = {
            record.name
            for record in records
            if record.kind not in NO_HOSTS and not supports(record, ROLE_APPEND)
        }
        if old:
            raise Refused("old_build", too_old(*old, to="give the role append"))

    async def refuse_bound(self, signer: SignerKey) -> None:
        """Raises Refused `old_build` if live nodes run version 0.1.0 and the signer's certificate has a `source-address`.
        That version would treat records signed with the certificate as void: it checks the address for each record again."""
        certificate = signer.certificate
        if certificate is not None and "source-address" in Certificate.parse(certificate).critical:
            await self._refuse_old_builds(
                b"daemon = []", "a command signed by a certificate with source-address"
            )

    async def _refuse_old_builds(self, content: bytes, what: str) -> None:
        """Raises Refused if a live node can't read this spec, or runs version 0.1.0 and can't tell."""

        async def unread(member: Member) -> bool:
            try:
                answer, _ = await self._router.call(member, METHOD, {"content": content}, ASK_TIMEOUT_S)
                return mapping(answer).get("why") is not None
            except Refused as why:
                return why.code == "unknown_method"
            except QuarterdeckError:
                return False

        swim = self._swim
        live = [member for member in swim.members.values() if member.present and member is not swim.local]
        answers = await asyncio.gather(*map(unread, live))
        old = sorted(member.record.name for member, cannot in zip(live, answers, strict=True) if cannot)
        if old:
            raise Refused("old_build", too_old(*old, to=f"read {what}"))


def _names(names: Sequence[str]) -> str:
    more = f" and {len(names) - MAX_NAMED} more" if len(names) > MAX_NAMED else ""
    return ", ".join(sorted(names)[:MAX_NAMED]) + more
