"""Handles the agent's RPC methods about alerts."""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterable, Mapping, Sequence

import msgspec

from agent.alerts.records import holds
from agent.alerts.records.alert_record import Alert
from agent.alerts.records.holds import Hold
from agent.alerts.silence.alert_silence import silences_by_alert
from agent.alerts.wiring.alert_manager import AlertManager
from agent.chain.admin.admin_state import Acked, AdminState, Silence
from agent.context.node_context import NodeContext
from agent.mesh.federation.fanout import Fanout, Responses
from agent.protocol.api.alerts import (
    OWN_ALERTS,
    OWN_UNSENDABLE,
    TEST_ALERT,
    AlertRulesResponse,
    AlertTestRequest,
    AlertTestResponse,
    OwnAlertsRequest,
    UnsendableRequest,
    UnsendableResponse,
)
from agent.protocol.api.lists import OwnListResponse
from agent.protocol.api.watch import WatchFrame, WatchRequest
from agent.protocol.lists.alerts import ALERTS, ListedAlert
from agent.protocol.lists.contacts import GAP
from agent.protocol.lists.decode_row import decode_row
from agent.protocol.lists.list_spec import Row
from agent.protocol.lists.listing import Listing, Query
from agent.protocol.rights import MEMBER
from agent.protocol.unanswered import Unanswered
from agent.spec.alert_rules import AlertRule, needs_of, severity_of
from agent.spec.builtin_alerts import active_rules, omitted_contact_warnings
from agent.spec.parser import read_spec
from agent.spec.spec_file import FleetSpec
from agent.system.clocks.steady_clock import steady_ms
from discovery.errors import LocalError, Refused
from discovery.links import Link
from discovery.member import Member
from discovery.rpc import Empty
lazy from agent.alerts.deliver.messages import alert_title, title_of

TEST_RELAY_S = 75.0
OTHER_MESH_S = 2.5
"""Seconds to wait for another mesh. Its nodes first ask their own mesh, which takes up to two seconds."""
MEMBERS_ASKED = 2
UNSENDABLE_S = 1.0


def alert_row(alert: Alert, mesh: str, to: Sequence[str], state: AdminState, now_ms: int) -> Row:
    """Returns one alert as a row of `qd alerts`."""
    acked = state.acks.get(alert.id)
    hold = _recorded_hold(alert, acked, has_receivers=bool(to))
    since_ms = alert.began_ms if alert.over_ms is None else alert.over_ms
    return {
        "id": alert.id,
        "name": alert.name,
        "mesh": mesh,
        "node": alert.node,
        "subject": alert.subject,
        "text": alert.text,
        "state": _state_name(alert, acked),
        "since_ms": max(0, now_ms - since_ms),
        # The time of the resolved notification if one was sent, and otherwise of the firing notification.
        "told_at_ms": alert.told_over_ms if alert.told_over_ms and alert.ended else alert.told_ms,
        "by": alert.by,
        "node_id": alert.node_id,
        "to": list(to),
        "notified": alert.ended or sorted(alert.notified or ()),
        "count": alert.count,
        "reason": hold.why if hold else None,
        "held_until": hold.until if hold and not alert.is_closed else None,
        "not_sent": None,
    }


def _state_name(alert: Alert, acked: Acked | None) -> str:
    if not alert.is_firing:
        return "over"
    if acked is not None:
        return "acked"
    return "silenced" if alert.quiet else "firing"


def _recorded_hold(alert: Alert, acked: Acked | None, *, has_receivers: bool) -> Hold | None:
    """Returns why an alert isn't or wasn't sent, as far as its stored record shows."""
    if acked is not None and alert.is_firing:
        return holds.fill_in(holds.ACKED, acked.by)
    # `owed` is False if the alert was muted for as long as it fired.
    if not alert.is_firing and not alert.owed:
        return holds.WAS_MUTED
    if alert.told_ms is not None:
        return None  # The alert was sent.
    if alert.covered:
        return holds.COVERED
    if alert.is_closed and has_receivers:
        return holds.WAS_DOUBTFUL if alert.doubtful else holds.WAS_REPLACED
    return None


def with_operator(row: Row, state: AdminState, silences: Mapping[str, Silence], now_ms: int) -> Row:
    """Adds to an alert's row who acknowledged or silenced the alert, when and why.

    `silences` has the single-alert silences by alert id.
    """
    result = {**row, **dict.fromkeys(("operator", "operator_ms", "note", "silence", "until_ms"))}
    listed = decode_row(ListedAlert, row)
    if listed.state in ("over", "pending"):
        return result
    acked = state.acks.get(listed.id)
    by_filter = (
        each for each in state.silences.values() if each.locator == listed.silence and each.is_active(now_ms)
    )
    silence = silences.get(listed.id) or next(by_filter, None)
    if silence:
        result.update(state="silenced", silence=silence.locator, until_ms=silence.until_ms)
    if acked:
        result["state"] = "acked"
    action = acked or silence
    if action:
        result.update(operator=action.by, operator_ms=max(0, now_ms - action.at_ms), note=action.reason)
    return result


def _named_rules(spec: FleetSpec) -> list[AlertRule]:
    """Returns the active rules that have an `[[alert]]` entry in the spec, leaving out other built-in rules."""
    named = {alert.name for alert in spec.alert}
    return [rule for rule in active_rules(spec.alert) if rule.name in named]


def _request(shown_id: str | None) -> OwnAlertsRequest:
    return OwnAlertsRequest() if shown_id is None else OwnAlertsRequest(id=shown_id)


def _valid(responses: Responses[OwnListResponse]) -> list[tuple[Member, Row]]:
    """Returns (responding member, row) for each well-formed alert row."""
    return [(member, row) for member, row in responses.rows() if ALERTS.parse_one(row) is not None]


class AlertMethods:
    """Handles `alerts`, `own_alerts`, `test_alert`, and the alert count in `watch`."""

    def __init__(
        self,
        context: NodeContext,
        alerts: AlertManager,
        fanout: Fanout,
        frames: Callable[[Link, WatchRequest], AsyncIterator[WatchFrame]],
    ) -> None:
        self._context = context
        self._frames = frames
        self._alerts = alerts
        self._fanout = fanout

    def _own_rows(self, shown_id: str | None = None) -> list[Row]:
        """Returns the `qd alerts` rows from this node's own data, without querying other nodes.

        With `shown_id`, returns only that alert's row, including the detail fields of `qd alerts show`.
        """
        alerts = self._alerts
        now_ms = steady_ms()
        rows = []
        failures = alerts.failures()
        for alert in alerts.known_alerts.alerts.values():
            if alert.is_firing and alert.name not in alerts.spec:
                continue  # its rule left the spec, so no notifier will end it
            if shown_id not in (None, alert.id):
                continue
            row = alert_row(
                alert, self._context.mesh, alerts.receivers(alert.name), alerts.admin_state, now_ms
            )
            row |= alerts.as_of_now(alert, failures)
            rows.append(row if shown_id is None else row | alerts.explain(alert))
        return rows + [row for row in alerts.pending(shown_id) if shown_id in (None, row["id"])]

    async def _mesh_rows(self, shown_id: str | None = None) -> tuple[list[Row], Unanswered]:
        """Returns this mesh's alert rows, and the notifiers that didn't respond.

        The notifiers are queried, because only they know the pending matches and failed deliveries.
        """
        members = self._fanout.live_members()
        notifiers = self._alerts.active_notifiers() - {self._context.id}
        asked = [member for member in members if member.id in notifiers]
        responses = await self._fanout.call_all(asked, OWN_ALERTS, _request(shown_id))
        found = {row["id"]: row for row in self._own_rows(shown_id)}
        for member, row in _valid(responses):
            # Rules may have different notifiers, and only an alert's own notifier knows what is held back.
            name = str(row["name"])
            is_its_notifier = name not in self._alerts.spec or self._alerts.notifiers(name)[:1] == [member.id]
            if is_its_notifier or row["id"] not in found:
                found[row["id"]] = row
        state = self._alerts.admin_state
        now_ms = steady_ms()
        silences = silences_by_alert(state.silences.values(), now_ms)
        complete = [with_operator(row, state, silences, now_ms) for row in found.values()]
        return [
            {**row, **self._about_rule(decode_row(ListedAlert, row))} for row in complete
        ], responses.missing

    def _about_rule(self, listed: ListedAlert) -> Row:
        rule = self._alerts.spec.get(listed.name)
        alert = self._alerts.known_alerts.alerts.get(listed.id)
        quotes = self._alerts.may_quote(listed.name, alert)
        if alert is not None and (alert.title or not quotes):
            title = alert_title(alert)
        else:  # A pending alert has no title, and the subject may be a command line.
            title = title_of(listed.name, (listed.node if quotes else listed.subject) or self._context.mesh)
        # The row has no severity if its notifier didn't respond, or if its rule was removed.
        checks = [scope.check for scope in alert.scopes] if alert is not None else []
        severity = listed.severity or severity_of(rule or AlertRule(name=listed.name, when=""), checks)
        return {
            "quotes": quotes,
            "builtin": rule is not None and rule.builtin,
            "title": title,
            "severity": severity,
        }

    async def alerts(self, query: Query) -> Listing:
        """Returns the alerts of the mesh in the query, or else of all visible meshes that grant access.

        `query.name` selects one alert by its id, and adds its timeline and the decision for each contact.
        """
        mesh = query.mesh
        shown_id = query.name
        others = [m for m in await self._fanout.live_nodes(mesh) if m.record.mesh != self._context.mesh]
        rows, missing = (
            await self._mesh_rows(shown_id) if mesh in (None, self._context.mesh) else ([], Unanswered())
        )
        meshes: dict[str, list[Member]] = {}
        for member in sorted(others, key=lambda m: (m.record.kind != "gateway", m.id)):
            meshes.setdefault(member.record.mesh, []).append(member)
        found = await asyncio.gather(
            *(self._other_mesh(nodes[:MEMBERS_ASKED], shown_id) for nodes in meshes.values())
        )
        rows += [
            {**row, "mesh": member.record.mesh} for responses in found for member, row in _valid(responses)
        ]
        return Listing(rows, Unanswered.read(missing.fields(), *(each.missing.fields() for each in found)))

    async def _other_mesh(
        self, members: Iterable[Member], shown_id: str | None
    ) -> Responses[OwnListResponse]:
        """Returns another mesh's alerts from the first of its `members` that responds. Denied access isn't an error."""
        request = _request(shown_id)
        request["mesh"] = True
        missing = []
        for member in members:
            found = await self._fanout.call_all([member], OWN_ALERTS, request, OTHER_MESH_S)
            denied = any(error.code in ("login", "role") for error in found.missing.refused.values())
            if found.received or denied:
                return Responses(found.received)
            missing.append(found.missing.fields())
        return Responses(missing=Unanswered.read(*missing))

    async def watch(self, link: Link, request: WatchRequest) -> AsyncGenerator[WatchFrame]:
        """Streams live status updates to a console, adding the current alert summary to each."""
        async for frame in self._frames(link, request):
            yield self.with_alerts(frame)

    def with_alerts(self, frame: WatchFrame) -> WatchFrame:
        """Returns a console's status update with the firing count, acknowledgements and silences added.

        Also adds the reason why alerts may go undelivered, if there is one.
        """
        alerts = self._alerts
        return {
            **frame,
            "alerts": alerts.firing(),
            "acked": alerts.acked(),
            "silences": alerts.silences(),
            GAP: msgspec.to_builtins(alerts.gap()),
        }

    async def own_alerts(self, link: Link, request: OwnAlertsRequest) -> OwnListResponse:
        """Returns the alert rows known to this node. If the request sets `mesh`, also queries the mesh's notifiers."""
        if "records" in request and link.login.kind == MEMBER:
            return {"rows": self._alerts.store.records(only_unwritten=request["records"] == "unwritten")}
        if request.get("mesh"):
            return {"rows": (await self._mesh_rows(request.get("id")))[0]}
        return {"rows": self._own_rows(request.get("id"))}

    async def test(self, link: Link, request: AlertTestRequest) -> AlertTestResponse:
        """Sends a test notification to the receivers of the alert `name`, from the node that would notify them.

        Raises Refused `unknown` if the spec has no such alert, or `nobody` if the notifying node doesn't respond.
        """
        name = request["name"]
        alerts = self._alerts
        if name not in alerts.spec:
            available = ", ".join(sorted(alerts.spec)[:8]) or "none"
            raise Refused(
                "unknown", f"{name[:64]}: no such alert in mesh {self._context.mesh}; it has {available}"
            )
        notifier = alerts.notifiers(name)[0] if alerts.notifiers(name) else self._context.id
        if notifier == self._context.id or link.login.kind == MEMBER:
            return await alerts.send_test(name)
        members = [member for member in self._fanout.live_members() if member.id == notifier]
        responses = await self._fanout.call_all(
            members, TEST_ALERT, AlertTestRequest(name=name), TEST_RELAY_S, needs=None
        )
        if responses.received:
            return responses.received[0][1]
        cause = "".join(responses.missing.lines()) or "it is gone"
        raise Refused("nobody", f"{name}: the node that sends it doesn't respond: {cause}")

    async def unsendable(self, link: Link, request: UnsendableRequest) -> UnsendableResponse:
        """Checks the spec in `content` for rules whose receivers no live node can notify.

        Returns `alerts`, with the reason by rule name, and `left_out`, with a warning for each built-in alert that a
        contact would not get. `alerts` is empty if any node doesn't respond.
        """
        try:
            spec = read_spec(request["content"].decode("utf-8", "replace"), already_applied=True)
        except LocalError as error:
            raise Refused("bad_spec", str(error)) from error
        rules = _named_rules(spec)
        found = await self._unsendable_here(rules)
        if found:
            found = await self._unsendable_everywhere([rule for rule in rules if rule.name in found], found)
        contacts = [name for name, contact in self._alerts.admin_state.contacts.items() if contact.builtin]
        return {"alerts": found, "left_out": omitted_contact_warnings(rules, contacts)}

    async def _unsendable_everywhere(self, rules: list[AlertRule], reasons: dict[str, str]) -> dict[str, str]:
        """Returns the entries of `reasons` for the rules that no other live node can send either."""
        encoded = [{"name": rule.name, "when": rule.when, "to": rule.to, "run": rule.run} for rule in rules]
        request = UnsendableRequest(content=msgspec.json.encode({"alert": encoded}))
        members = self._fanout.live_members()
        responses = await self._fanout.call_all(members, OWN_UNSENDABLE, request, UNSENDABLE_S, needs=None)
        if responses.missing.names:
            return {}  # A node that didn't respond may be able to send.
        for _, response in responses.received:
            unsendable = response.get("alerts")
            if not isinstance(unsendable, dict):
                return {}
            reasons = {name: reason for name, reason in reasons.items() if name in unsendable}
        return reasons

    async def own_unsendable(self, link: Link, request: UnsendableRequest) -> UnsendableResponse:
        """Returns `{"alerts": {name: reason}}` for the rules in the JSON `content` that this node can't send."""
        try:
            spec = msgspec.json.decode(request["content"], type=FleetSpec)
        except msgspec.MsgspecError as error:
            raise Refused("bad_spec", str(error)) from error
        return {"alerts": await self._unsendable_here(_named_rules(spec))}

    async def _unsendable_here(self, alerts: Iterable[AlertRule]) -> dict[str, str]:
        contacts = self._alerts.contacts
        reasons = {alert.name: await contacts.missing_now(needs_of(alert)) for alert in alerts}
        return {name: reason for name, reason in reasons.items() if reason}

    async def rules(self, link: Link, request: Empty) -> AlertRulesResponse:
        """Returns the active rules."""
        return {"rules": msgspec.to_builtins([rule.as_declared() for rule in self._alerts.spec.values()])}
