"""Pre-commit checks of an op that need more than the admin chain: membership, versions, and any unconfirmed spec."""

import hashlib
import logging
from collections.abc import Mapping
from dataclasses import dataclass

from agent.chain.admin.admin_chain import AdminChain
from agent.chain.admin.admin_state import Spec, parse_grant
from agent.mesh.access.key_policy import has_admin
from agent.mesh.federation.fanout import Fanout, rows_of
from agent.mesh.inventory.inventory_entry import Entry
from agent.operations.spec_trial import SpecTrial
from agent.protocol.api.lists import Query
from agent.protocol.lists.unconfirmed import UNCONFIRMED
from agent.protocol.ops.job_args import JobArgs
from agent.protocol.ops.message import Op
from agent.protocol.ops.op_args import ApplySpec, Forget, Grant, Revoke, Silence
from agent.protocol.ops.operator_lines import Line
from agent.protocol.ops.order_args import OrderArgs
from agent.protocol.restrictions import Effect, require_allowed
from agent.protocol.rights import max_role_for, require_max_role
from agent.spec.alert_rules import check_mesh
from agent.spec.parser import read_spec
from agent.spec.spec_file import FleetSpec
from agent.system.runtime.event_log import wall_ms
from discovery.error_log import log_and_ignore
from discovery.errors import LocalError, Refused
from discovery.identity import id_text
from discovery.member import Member
from discovery.swim import Swim
from discovery.versions import require_one_version
from discovery.wording import some_names
lazy from agent.spec.route_rules import unknown_contact

logger = logging.getLogger(__name__)

CONFIRM_TIMEOUT_S = 2.0


@dataclass
class CommitChecks:
    """Checks a signed operation before it is committed, against the active spec and the members and their versions."""

    swim: Swim
    fanout: Fanout
    admin: AdminChain
    trial: SpecTrial

    async def check(self, op: Op, content: bytes | None, spec: Spec | None) -> None:
        """Raises Refused if the op must not be committed.

        `content` is the new spec of an `apply` op, and `spec` is the currently active one.
        """
        is_new_spec = op.verb == "apply" and not self._is_confirmation(op)
        starts_later = isinstance(op.args, Silence) and op.args.after_ms
        if op.verb in ("job", "job_resume") or is_new_spec or starts_later:
            members = self.fanout.live_members()
            require_one_version(member.record for member in members if member.record.is_host)
        if isinstance(op.args, ApplySpec):
            self._check_spec(op.args, content, spec)
            await self._check_trial(op)
        if isinstance(op.args, Grant):
            self._check_grant(op.args, op.op_id)
        if isinstance(op.args, Revoke):
            self._require_admin(op.args.fingerprint, None)
        if isinstance(op.args, OrderArgs):
            self._require_node_allows(int(op.args.node, 16), max_role_for(op.args.op), op.args.op)
        if isinstance(op.args, JobArgs):
            for host in op.args.hosts:
                self._require_node_allows(int(host, 16), op.role, "a job", Effect.RUN_PROGRAMS)
        if isinstance(op.args, Forget):
            self._check_forget(op.args)

    def _require_node_allows(self, node: int, needed: str, what: str, effect: Effect | None = None) -> None:
        """Raises Refused if the last known settings of the target node forbid an operation.

        The node's `max_role` must be at least the role `needed`, and its restriction setting must allow the operation's
        `effect`. `what` names the operation in the error message.
        """
        swim = self.swim
        if node == swim.local.id:
            target: Member | Entry | None = swim.local
        else:
            target = swim.members.get(node) or self.fanout.inventory.entry(node)
        if target is not None:
            require_max_role(target.record.name, target.record.max_role, needed, what)
            require_allowed(target.record.name, target.record.restriction, effect)

    def _is_confirmation(self, op: Op) -> bool:
        """Returns True if an `apply` op repeats the spec that awaits `qd confirm`, and so changes nothing."""
        args = op.args_as(ApplySpec)
        spec = self.trial.running
        is_same_spec = spec is not None and (args.sha256, args.base) == (spec.sha256, spec.op_id)
        return is_same_spec and args.confirm is None

    async def _check_trial(self, op: Op) -> None:
        """Raises Refused `unconfirmed` if a new spec is applied while the active spec still awaits `qd confirm`.

        Applying the active spec again without `--confirm` is allowed, and confirms it if all its hosts respond.
        """
        trial = self.trial
        spec = trial.running
        if spec is None or spec.confirm is None:
            return
        if not self._is_confirmation(op):
            logger.debug("apply refused: spec %s is awaiting confirmation", spec.op_id)
            raise Refused(
                "unconfirmed",
                f"a spec by {spec.by} is awaiting confirmation; run `qd confirm {spec.confirm.id}`, or wait "
                f"{trial.left_ms / 1000:.0f} s for the rollback",
            )
        # Hosts that an operator has killed or forgotten since the apply don't need to respond.
        nodes = self.admin.state().nodes
        ended = {node for node, each in nodes.items() if each.ended and each.ended.at_ms >= spec.at_ms}
        hosts = {node: name for node, name in trial.hosts.items() if node not in ended}
        await self._require_trial_active(spec.confirm.id, hosts)

    async def _require_trial_active(self, confirm_id: str, hosts: Mapping[str, str]) -> None:
        """Checks that a spec which awaits `qd confirm` is still active on all `hosts` (names by node id).

        Raises Refused `no_answer` if a host doesn't respond, or `too_late` if one has already rolled back.
        """
        members = [member for member in self.fanout.live_members() if id_text(member.id) in hosts]
        responses = await self.fanout.call_all(members, UNCONFIRMED.own_method, Query(), CONFIRM_TIMEOUT_S)
        answered = {id_text(member.id) for member, _ in responses.received}
        silent = {hosts[node] for node in hosts.keys() - answered}
        if silent:
            logger.debug("confirmation refused: %d hosts didn't respond", len(silent))
            raise Refused(
                "no_answer",
                f"{some_names(sorted(silent))}: no response, so nothing is confirmed; all hosts roll back "
                "to the previous spec at the deadline",
            )
        awaiting = set()
        for member, response in responses.received:
            for change in UNCONFIRMED.decode(rows_of(response)):
                if change.id == confirm_id:
                    awaiting.add(id_text(member.id))
        rolled_back = sorted(hosts[node] for node in answered - awaiting)
        if rolled_back:
            logger.debug("confirmation refused: %d hosts have rolled back", len(rolled_back))
            raise Refused("too_late", f"{some_names(rolled_back)}: already rolled back to the previous spec")

    def _check_grant(self, args: Grant, op_id: str) -> None:
        """Raises Refused if the key is expired or revoked, or if no admin would remain."""
        # The admin chain's fold reports a malformed line.
        with log_and_ignore(logger, "checking a grant", LocalError):
            grant, line = parse_grant(args.line)
            if line.has_expired(wall_ms()):
                raise Refused(
                    "bad_line", f"the key of {grant.comment} has expired; give it a later expiry-time"
                )
            if grant.fingerprint in self.admin.state().cuts:
                raise Refused("revoked_key", "that key was revoked; a new one is needed")
            current = self.admin.state().roster.get(grant.fingerprint)
            if current is not None and (current.op_id or "") > op_id:
                problem = f"the current role of {grant.comment} was granted later, by your machine's clock"
                raise Refused("superseded", f"{problem}; correct the clock, or revoke the key")
            self._require_admin(grant.fingerprint, line)

    def _require_admin(self, changed_key: str, new_line: Line | None) -> None:
        """Raises Refused `last_admin` if changing this operator key would leave no unexpired key with the admin role.

        Expiry depends on the current time, so it is checked here, before the commit. Replaying the admin chain can't
        check it, because a replay must give the same result at any time.
        """
        state = self.admin.state()
        others = [key for key in state.roster if key != changed_key]
        lines = [parse_grant(state.roster[key].line)[1] for key in others]
        if new_line is not None:
            lines.append(new_line)
        if not has_admin(lines, wall_ms()):
            logger.debug("key change refused: no admin would be left")
            raise Refused("last_admin", "no operator with the role admin would be left")

    def _check_forget(self, args: Forget) -> None:
        """Raises Refused `alive` if the target of a `forget` operation is still running in the mesh."""
        node = int(args.node, 16)
        if node == self.swim.local.id or node in self.swim.present:
            raise Refused(
                "alive",
                f"{args.name} is running; `qd kill {args.name}` stops it, and it won't be listed as away",
            )

    def _check_spec(self, args: ApplySpec, content: bytes | None, current: Spec | None) -> None:
        """Raises Refused if the spec of an `apply` op is invalid or outdated."""
        if content is None:
            raise Refused("malformed", "apply_spec: the spec is missing")
        if args.base is not None and args.base != (current.op_id if current is not None else ""):
            logger.debug("apply refused: it is based on an outdated spec")
            author = f"by {current.by}" if current is not None else "none"
            raise Refused(
                "superseded",
                f"another spec was applied in the meantime ({author}); check the difference again",
            )
        try:
            spec = read_spec(content.decode("utf-8"))
            if spec.alert:
                check_mesh(spec.alert, self.swim.local.record.mesh)
        except (LocalError, UnicodeDecodeError) as error:
            raise Refused("bad_spec", str(error)) from error
        self._check_alert_contacts(spec)
        if spec.route:
            self._check_route_contacts(spec, hashlib.sha256(content).hexdigest(), current)

    def _check_alert_contacts(self, spec: FleetSpec) -> None:
        """Raises Refused if an alert is addressed to a contact that only receives pings."""
        ping_contacts = {name for name, contact in self.admin.state().contacts.items() if contact.ping_ms}
        for alert in spec.alert:
            for name in ping_contacts.intersection(alert.to or ()):
                problem = f"alert {alert.name}: `to`: {name} was added with --ping and gets no notifications"
                raise Refused("bad_spec", f"{problem}; use another contact")

    def _check_route_contacts(self, spec: FleetSpec, sha256: str, current: Spec | None) -> None:
        """Raises Refused `bad_spec` if an alert route of the new spec is addressed to an unknown contact.

        Contacts that the `current` spec's routes already use are accepted. A spec that was applied before isn't
        checked, so that it can always be restored.
        """
        if any(earlier.sha256 == sha256 for earlier in self.admin.state().specs):
            return
        contacts = {name for name, contact in self.admin.state().contacts.items() if not contact.ping_ms}
        # A contact that was removed since the last apply must not block `qd confirm` or `qd checks pause`.
        content = None if current is None else self.admin.spec_bytes(current)
        if content is not None:
            active = read_spec(content.decode("utf-8", "replace"), already_applied=True)
            contacts.update(to for route in active.route for to in route.to)
        problem = unknown_contact(spec.route, contacts)
        if problem:
            raise Refused("bad_spec", problem)
