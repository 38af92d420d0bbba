"""Checks that the versions running in the mesh support a spec, queued operation or role before it is committed.

A node that can't read a spec would keep running the previous one. Each node reports whether it can parse a spec,
except for version 0.1.0, which lacks that method, so the result is inferred.
"""

from __future__ import annotations

import logging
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
    LEVEL,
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

logger = logging.getLogger(__name__)

CONFIRM_TIMEOUT_S = 2.0
NON_HOST_KINDS = ("console",)
"""Kinds of nodes that don't run any part of the spec."""


async def reads_spec(link: Link, request: SpecContent) -> ReadsSpecResponse:
    """Handles the RPC that tests whether this version of the agent can parse a spec.

    The response's `why` is the parse error, or None if the spec is readable.
    """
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

    async def require_spec_readable(self, content: bytes) -> None:
        """Raises Refused `old_build` if any live node is too old to parse this spec.

        The spec is sent to the nodes to test that. A host that doesn't respond is judged by the feature level (a
        version number) that it advertises.
        """
        old = await self.unable_to_read(content)
        if old:
            logger.debug("spec refused: %d nodes can't read it", len(old))
            message = too_old(*old, to=f"read {compat.unsupported_keys(content.decode())}")
            records = (member.record for member in self._fanout.live_members())
            workstations = [record.name for record in records if record.name in old and not record.is_host]
            if workstations:
                message += f", or a workstation with `qd update {workstations[0]}`"
            raise Refused("old_build", message)
        # The level also reveals an old host that was too slow to respond.
        for level, new_key in compat.needed_levels(content.decode(errors="replace")):
            _require_feature(self._live_hosts(), level, f"read {new_key}")

    async def unable_to_read(self, content: bytes) -> list[str]:
        """Returns the names of the live nodes that can't parse this valid spec."""
        if compat.unsupported_keys(content.decode(errors="replace")) is None:
            return []  # every version reads it
        responses = await self._fanout.call_all(
            self._fanout.live_members(), READS_SPEC, SpecContent(content=content), needs=None
        )
        unread = [
            member.record.name for member, response in responses.received if response.get("why") is not None
        ]
        return [*responses.missing.old, *unread]

    def require_spec_compatible(self, spec: FleetSpec) -> None:
        """Raises Refused `old_build` if an older live host would parse this spec but interpret it differently."""
        old = [record for record in self._live_hosts() if not supports(record, NEWER_CONDITIONS)]
        if old:
            from agent.spec.compat_0_4 import newer_parts  # late: loads agent.views

            for part in newer_parts(spec):
                _require_feature(old, NEWER_CONDITIONS, f"read {part}")
        old = [record for record in self._live_hosts() if not supports(record, LEVEL)]
        if old and spec.alert:
            from agent.spec.compat_0_5 import condition_levels  # late: loads agent.views

            for level, part in condition_levels(spec):
                _require_feature(old, level, f"read {part} in `when`")

    def hosts(self) -> dict[str, str]:
        """Returns the names of the other live hosts, by node id."""
        others = (member for member in self._swim.members.values() if member is not self._swim.local)
        records = (member.record for member in others if member.present)
        return {id_text(record.id): record.name for record in records if record.is_host}

    def require_rollback_support(self) -> None:
        """Raises Refused `old_build` if any live host is too old to roll back a spec automatically."""
        _require_feature(self._live_hosts(), UNDOING, "roll back a spec automatically")

    def require_secrets_support(self) -> None:
        """Raises Refused `old_build` if any live host is too old to store secrets and contacts."""
        _require_feature(self._live_hosts(), SECRETS, "store contacts and secrets")

    def require_reports_support(self) -> None:
        """Raises Refused `old_build` if any live host is too old to support contacts that receive reports."""
        _require_feature(self._live_hosts(), REPORTS, "send reports")

    def _live_hosts(self) -> list[Record]:
        hosts = self.hosts()
        return [member.record for member in self._fanout.live_members() if id_text(member.id) in hosts]

    async def require_trial_active(self, confirm_id: str, hosts: Mapping[str, str]) -> None:
        """Checks that a spec which awaits `qd confirm` is still active on all `hosts` (names by node id).

        Raises Refused `no_answer` if a host doesn't respond, or `too_late` if one has already rolled back.
        """
        members = [member for member in self._fanout.live_members() if id_text(member.id) in hosts]
        responses = await self._fanout.call_all(members, UNCONFIRMED.own_method, Query(), CONFIRM_TIMEOUT_S)
        answered = {id_text(member.id) for member, _ in responses.received}
        silent = {hosts[node] for node in hosts.keys() - answered} - responses.missing.old
        if silent:
            logger.debug("confirmation refused: %d hosts didn't respond", len(silent))
            raise Refused(
                "no_answer",
                f"{some_names(sorted(silent))}: no response, so nothing is confirmed; all hosts roll back "
                "to the previous spec at the deadline",
            )
        awaiting = set()
        for member, response in responses.received:
            for change in UNCONFIRMED.typed_rows(rows_of(response)):
                if change.id == confirm_id:
                    awaiting.add(id_text(member.id))
        rolled_back = sorted(hosts[node] for node in answered - awaiting)
        if rolled_back:
            logger.debug("confirmation refused: %d hosts have rolled back", len(rolled_back))
            raise Refused("too_late", f"{some_names(rolled_back)}: already rolled back to the previous spec")

    def require_orders_support(self, node: int) -> None:
        """Raises Refused `old_build` if an offline host's last known version can't run queued operations."""
        entry = self._inventory.entry(node)
        if entry is not None and not supports(entry.record, ORDERS):
            raise Refused(
                "old_build",
                f"{entry.record.name} ran an older version when it was last seen, which can't do this; try again when it "
                "is back",
            )

    def require_node_allows(self, node: int, needed: str, what: str, effect: Effect | None = None) -> None:
        """Raises Refused if the last known settings of the target node forbid an operation.

        The node's `max_role` must be at least the role `needed`, and its restriction setting must allow the operation's
        `effect`. `what` names the operation in the error message.
        """
        swim = self._swim
        target = (
            swim.local if node == swim.local.id else swim.members.get(node) or self._inventory.entry(node)
        )
        if target is not None:
            require_max_role(target.record.name, target.record.max_role, needed, what)
            require_allowed(target.record.name, target.record.restriction, effect)

    def require_append_role_support(self, *, instead: bool) -> None:
        """Raises Refused `old_build` if a host is too old to support the role `append`, and would ignore its grant.

        Pass `instead=True` if `append` replaces a key's current role. An old host would let the key keep its current
        role, so offline hosts are then checked too.
        """
        records = [member.record for member in self._swim.members.values() if member.present]
        if instead:
            records += [entry.record for entry in self._inventory.away()]
        _require_feature(
            (record for record in records if record.kind not in NON_HOST_KINDS),
            ROLE_APPEND,
            "grant the role append",
        )

    def require_certificate_support(self, signer: SignerKey) -> None:
        """Raises Refused `old_build` if the signer's certificate has a `source-address` and a live node runs 0.1.0.

        That version checks the address again for each replicated record, and so would treat the record as invalid.
        """
        certificate = signer.certificate
        if certificate is not None and "source-address" in Certificate.parse(certificate).critical:
            records = (member.record for member in self._fanout.live_members())
            _require_feature(
                records, BOUND_CERTIFICATES, "read a command signed by a certificate with source-address"
            )


def _require_feature(records: Iterable[Record], feature: int, to: str) -> None:
    """Raises Refused `old_build` if any of the nodes in `records` is too old to support a feature.

    The message names those nodes and the action `to`, such as "grant the role append".
    """
    old = {record.name for record in records if not supports(record, feature)}
    if old:
        logger.debug("commit refused: %d nodes are below level %s", len(old), feature)
        raise Refused("old_build", too_old(*old, to=to))
