"""Handles the agent's RPC methods for listing and testing contacts."""

import asyncio
from collections.abc import Sequence

import msgspec

from agent.alerts.route.receivers import Receiver, ReceiverProblem
from agent.alerts.wiring.alert_manager import AlertManager
from agent.context.node_context import NodeContext
from agent.mesh.federation.fanout import Fanout
from agent.protocol.api.alerts import (
    OWN_TEST_CONTACT,
    ContactTestRequest,
    ContactTestResponse,
    ContactTestResult,
    OwnContactTestRequest,
)
from agent.protocol.api.doctor import DoctorCheck
from agent.protocol.api.lists import OwnExtras
from agent.protocol.lists.contacts import CLOCK_KEY, CONTACTS, GAP, ListedContact
from agent.protocol.lists.listing import Listing, Query, Report
from agent.rpc.lists import Lists
from agent.secrets.secret_store import may_hold_secrets
from agent.system.clocks.steady_clock import steady_ms
from discovery.errors import Refused
from discovery.links import Link
from discovery.member import Member
from discovery.wording import some_names
lazy from agent.alerts.deliver.notifiers import contact_test, send

TEST_S = 75.0
TESTS_AT_ONCE = 4
NOT_HELD = "no reachable host has its URL; if those hosts are gone for good, add the contact again"


def merged(own: ListedContact, reports: Sequence[ListedContact]) -> ListedContact:
    """Merges the rows that several hosts report for one contact into a row with the latest delivery results.

    Only hosts that store the contact's URL report a row. Without any, returns the local row `own` with an error.
    """
    if not reports:
        return msgspec.structs.replace(own, last_error=NOT_HELD)
    last = max(reports, key=lambda row: row.last_tried_at_ms or 0)
    sent_at_ms = max(row.last_sent_at_ms or 0 for row in reports) or None
    return msgspec.structs.replace(last, last_sent_at_ms=sent_at_ms)


class ContactMethods:
    """Serves the list `contacts`, and handles `test_contact`."""

    def __init__(self, context: NodeContext, alerts: AlertManager, fanout: Fanout, lists: Lists) -> None:
        self._context = context
        self._store = context.folder.secrets
        self._alerts = alerts
        self._fanout = fanout
        self._lists = lists

    def _row(self, name: str) -> ListedContact:
        contact = self._store.contacts[name]
        result = self._alerts.contacts.result_of(contact)
        return ListedContact(
            name=name,
            mesh=self._context.mesh,
            service=contact.service,
            builtin=contact.builtin,
            ping_ms=contact.ping_ms,
            report=contact.report.schedule if contact.report else None,
            report_timezone=contact.report.timezone if contact.report else None,
            by=contact.by,
            at_ms=contact.at_ms,
            last_sent_at_ms=result.sent_at_ms,
            last_error=result.error,
            last_tried_at_ms=result.tried_at_ms,
            keys=contact.keys,
        )

    async def own_contacts(self, query: Query) -> Report[ListedContact]:
        """Returns the contacts whose URL this node stores, with this node's delivery results and notes on unusable URLs."""
        held = [name for name, each in self._store.contacts.items() if self._store.has(each)]
        clock: OwnExtras = {CLOCK_KEY: None if self._alerts.has_wrong_clock else steady_ms()}
        return Report([self._row(name) for name in held], self._alerts.contacts.bad_lines(), more=clock)

    async def contacts(self, query: Query) -> Listing:
        """Returns the current contacts, with the results of all hosts."""
        found = await self._lists.ask(CONTACTS, Query(), self._holders())
        reports: dict[tuple[str, int], list[ListedContact]] = {}
        for row in CONTACTS.parse(found.rows):
            reports.setdefault((row.name, row.at_ms), []).append(row)
        own = map(self._row, sorted(self._store.contacts))
        listing = Listing.of(merged(row, reports.get((row.name, row.at_ms), ())) for row in own)
        listing.missing = found.missing
        listing.more = {GAP: msgspec.to_builtins(self._alerts.gap())}
        away = self._fanout.away_notes("its notifications are not counted", None) if listing.rows else []
        listing.notes = found.notes + away
        return listing

    async def doctor_checks(self) -> list[DoctorCheck]:
        """Returns the `qd doctor` results for alert rules, invalid contact URLs, failed deliveries and missing
        senders.

        Delivery errors aren't quoted, because reading them needs the role `operate`.
        """
        listing = await self.contacts(Query())
        nodes_by_problem: dict[str, list[str]] = {}  # Every host reports a stored contact.
        for note in listing.notes:
            if note.code is None:
                nodes_by_problem.setdefault(note.text, []).append(str(note.node))
        found = [
            DoctorCheck(what="contacts", ok=False, text=f"on {some_names(sorted(nodes))}, {problem}")
            for problem, nodes in nodes_by_problem.items()
        ]
        for name in (row.name for row in CONTACTS.decode(listing.rows) if row.last_error):
            text = f"{name}: the last attempt failed; `qd contacts` says why, and `qd contacts test {name}` tries again"
            found.append({"what": "contacts", "ok": None, "text": text})
        gap = self._alerts.gap()
        if gap is not None:
            found.append({"what": "contacts", "ok": None, "text": gap.sentence})
        return [*self._alerts.doctor_checks(), *found]

    def _holders(self) -> list[Member]:
        return [
            member
            for member in self._fanout.live_members()
            if may_hold_secrets(member.record.kind, member.record.max_role)
        ]

    async def test(self, link: Link, request: ContactTestRequest) -> ContactTestResponse:
        """Sends a test to the contact `name`, or to all contacts, preferably from the host that sends alerts.

        Returns `{"rows": [{"name", "node", "error"}]}`. Raises Refused `unknown` if there is no such contact, or
        `nobody` if no host that could send the test responds.
        """
        names = self._contacts_to_test(request.get("name"))
        senders = self._alerts.active_notifiers()
        others = sorted(
            self._holders(), key=lambda member: (member.id not in senders, member.record.workstation)
        )
        # A test should take the path of a real alert: from the notifier, and from a workstation only as a last resort.
        is_preferred = self._context.id in senders or not any(member.id in senders for member in others)
        defers_to_host = bool(others) and self._context.settings.workstation
        if self._store.holder and is_preferred and not defers_to_host:
            return await self._test_here(names)
        responses = await self._fanout.call_all(
            others[:1], OWN_TEST_CONTACT, OwnContactTestRequest(names=names), TEST_S
        )
        if responses.received:
            return responses.received[0][1]
        why = "".join(responses.missing.lines()) or "no running host has max_role admin"
        raise Refused("nobody", f"no host sent the test: {why}")

    def _contacts_to_test(self, name: str | None) -> list[str]:
        known = sorted(self._store.contacts)
        names = known if name is None else [name]
        if known and names[0] in known:
            return names
        prefix = f"{names[0][:64]}: no such contact; " if names else ""
        available = ", ".join(known) or "no contacts; add one with `qd contacts add NAME URL`"
        raise Refused("unknown", f"{prefix}mesh {self._context.mesh} has {available}")

    async def own_test(self, link: Link, request: OwnContactTestRequest) -> ContactTestResponse:
        return await self._test_here(request["names"])

    async def _test_here(self, names: Sequence[str]) -> ContactTestResponse:
        context = self._context
        contacts = self._alerts.contacts
        slots = asyncio.Semaphore(TESTS_AT_ONCE)

        async def test(receiver: Receiver) -> ContactTestResult:
            reason = None
            try:
                async with slots:
                    await send(contacts, receiver, contact_test(receiver.name, context.name, context.mesh))
            except ReceiverProblem as error:
                reason = str(error)
            return {"name": receiver.name, "node": context.name, "error": reason}

        known = (name for name in self._store.contacts if name in names)
        return {
            "rows": await asyncio.gather(
                *(test(each) for name in known for each in contacts.receivers_of(name))
            )
        }
