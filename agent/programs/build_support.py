"""Support of the nodes' builds for what is about to be committed: a spec, an order for a host that is off, a role.

Each node says itself which spec it can read; for version 0.1.0, which has no such method, this is derived. A node that can't
read a spec would keep running the one before it.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from agent.core.api.lists import Query
from agent.core.api.specs import READS_SPEC, ReadsSpecResponse, SpecContent
from agent.core.lists.unconfirmed import UNCONFIRMED
from agent.core.restrictions import Effect, require_allowed
from agent.core.rights import require_max_role
from agent.mesh.federation.fanout import Fanout, rows_of
from agent.mesh.inventory.inventory import Inventory
from agent.spec import compat
from agent.spec.parser import read_spec
from agent.spec.spec_file import FleetSpec
from discovery.errors import LocalError, Refused
from discovery.identity import id_text
from discovery.levels import (
    BOUND_CERTIFICATES,
    COMPOSE_PROJECTS,
    NEWER_CONDITIONS,
    ORDERS,
    REPORTS,
    ROLE_APPEND,
    SECRETS,
    UNDOING,
    supports,
    too_old,
)
from discovery.links import Link
from discovery.member import Record
from discovery.sshkey import Certificate
from discovery.sshsig import SignerKey
from discovery.swim import Swim
from discovery.wording import some_names

CONFIRM_TIMEOUT_S = 2.0
NO_HOSTS = ("console",)
"""Kinds of nodes that run nothing of the spec."""


async def reads_spec(link: Link, request: SpecContent) -> ReadsSpecResponse:
    """Returns the reason why this build can't read the spec in `content`, or None if it can."""
    try:
        read_spec(request["content"].decode())
    except (LocalError, UnicodeDecodeError) as error:
        return {"why": str(error)}
    return {"why": None}


class BuildSupport:
    """Checks if the nodes of this mesh support a record that is about to be committed."""

    def __init__(self, swim: Swim, fanout: Fanout, inventory: Inventory) -> None:
        self._swim = swim
        self._fanout = fanout
        self._inventory = inventory

    async def refuse_unread(self, content: bytes) -> None:
        """Raises Refused `old_build` with the names of live nodes that can't read a spec which this node reads. Nodes
        that don't answer are skipped: they read the spec in force when they are back."""
        if old := await self.unable_to_read(content):
            why = too_old(*old, to=f"read {compat.unsupported_keys(content.decode())}")
            records = (member.record for member in self._fanout.live_members())
            own = [record.name for record in records if record.name in old and not record.is_host]
            raise Refused("old_build", f"{why}, or a workstation with `qd update {own[0]}`" if own else why)
        # The level also reveals an old host that was too slow to respond.
        for level, new_key in compat.needed_levels(content.decode(errors="replace")):
            _require(self._live_hosts(), level, f"read {new_key}")

    async def unable_to_read(self, content: bytes) -> list[str]:
        """Returns the names of the live nodes that can't read a spec which this node reads."""
        if compat.unsupported_keys(content.decode(errors="replace")) is None:
            return []  # every version reads it
        responses = await self._fanout.ask(
            self._fanout.live_members(), READS_SPEC, SpecContent(content=content), needs=None
        )
        unread = [
            member.record.name for member, response in responses.given if response.get("why") is not None
        ]
        return [*responses.missing.old, *unread]

    def refuse_misread(self, spec: FleetSpec) -> None:
        """Raises Refused `old_build` with the names of live hosts that would give a part of this spec another meaning."""
        if old := [record for record in self._live_hosts() if not supports(record, NEWER_CONDITIONS)]:
            from agent.spec.compat_0_4 import newer_parts  # late: loads agent.views

            for part in newer_parts(spec):
                _require(old, NEWER_CONDITIONS, f"read {part}")
        old = [record for record in self._live_hosts() if not supports(record, COMPOSE_PROJECTS)]
        if old and spec.alert:
            from agent.spec.compat_0_5 import newer_columns  # late: loads agent.views

            for column in newer_columns(spec):
                _require(old, COMPOSE_PROJECTS, f"read the column {column} in `when`")

    def hosts(self) -> dict[str, str]:
        """Returns the names of the other hosts in view that run daemons, by id."""
        others = (member for member in self._swim.members.values() if member is not self._swim.local)
        records = (member.record for member in others if member.present)
        return {id_text(r.id): r.name for r in records if r.is_host}

    def refuse_without_trial(self) -> None:
        """Raises Refused `old_build` with the names of live nodes that can't go back to an earlier spec by themselves."""
        _require(self._live_hosts(), UNDOING, "roll back a spec automatically")

    def refuse_without_secrets(self) -> None:
        """Raises Refused `old_build` with the names of live hosts that know no secrets and no stored contacts."""
        _require(self._live_hosts(), SECRETS, "store contacts and secrets")

    def refuse_without_reports(self) -> None:
        """Raises Refused `old_build` with the names of live hosts that would not know a contact that gets reports."""
        _require(self._live_hosts(), REPORTS, "send reports")

    def _live_hosts(self) -> list[Record]:
        hosts = self.hosts()
        return [member.record for member in self._fanout.live_members() if id_text(member.id) in hosts]

    async def refuse_unanswered(self, confirm_id: str, hosts: Mapping[str, str]) -> None:
        """Raises Refused `no_answer` or `too_late` unless each of these hosts (name by id) still has this spec on trial."""
        members = [member for member in self._fanout.live_members() if id_text(member.id) in hosts]
        responses = await self._fanout.ask(members, UNCONFIRMED.own_method, Query(), CONFIRM_TIMEOUT_S)
        answered = {id_text(member.id) for member, _ in responses.given}
        if silent := {hosts[node] for node in hosts.keys() - answered} - responses.missing.old:
            raise Refused(
                "no_answer",
                f"{some_names(sorted(silent))}: no response, so nothing is confirmed; all hosts roll back "
                "to the previous spec at the deadline",
            )
        having = {
            id_text(member.id)
            for member, response in responses.given
            for change in UNCONFIRMED.typed_rows(rows_of(response))
            if change.id == confirm_id
        }
        if gone := sorted(hosts[node] for node in answered - having):
            raise Refused("too_late", f"{some_names(gone)}: already rolled back to the previous spec")

    def refuse_old_host(self, node: int) -> None:
        """Raises Refused `old_build` for a host that would not obey an order when it is back, by its last record."""
        entry = self._inventory.entry(node)
        if entry is not None and not supports(entry.record, ORDERS):
            raise Refused(
                "old_build",
                f"{entry.record.name} ran an older version when it was last seen, which can't do this; try again when it "
                "is back",
            )

    def refuse_limited(self, node: int, needed: str, what: str, effect: Effect | None = None) -> None:
        """Raises Refused for a node that doesn't allow the role `needed` or the effect, by its last record."""
        swim = self._swim
        known = swim.local if node == swim.local.id else swim.members.get(node) or self._inventory.entry(node)
        if known is not None:
            require_max_role(known.record.name, known.record.max_role, needed, what)
            require_allowed(known.record.name, known.record.restriction, effect)

    def refuse_role_append(self, *, instead: bool) -> None:
        """Raises Refused `old_build` with the names of nodes that don't know the role `append`. They ignore such a grant. If
        the key gets it `instead` of another role, it would keep that one there, so hosts that are away count, too."""
        records = [member.record for member in self._swim.members.values() if member.present]
        if instead:
            records += [entry.record for entry in self._inventory.away()]
        _require(
            (record for record in records if record.kind not in NO_HOSTS),
            ROLE_APPEND,
            "grant the role append",
        )

    def refuse_bound(self, signer: SignerKey) -> None:
        """Raises Refused `old_build` if live nodes run version 0.1.0 and the signer's certificate has a `source-address`.
        That version would treat records signed with the certificate as void: it checks the address for each record again."""
        certificate = signer.certificate
        if certificate is not None and "source-address" in Certificate.parse(certificate).critical:
            records = (member.record for member in self._fanout.live_members())
            _require(
                records, BOUND_CERTIFICATES, "read a command signed by a certificate with source-address"
            )


def _require(records: Iterable[Record], feature: int, to: str) -> None:
    """Raises Refused `old_build` with the names of the nodes that lack a feature."""
    if old := {record.name for record in records if not supports(record, feature)}:
        raise Refused("old_build", too_old(*old, to=to))
