"""The caller's half of an exchange of access records, for agents and for `qd`."""

from collections.abc import Awaitable, Callable, Container, Iterable
from dataclasses import dataclass
from typing import NamedTuple, Protocol

from agent.chain.admin.access_record import AccessRecord
from agent.chain.admin.access_set import RECORDS_MAX, AccessSet
from agent.protocol.api.access import RECORDS_PER_CALL, AccessRequest, AccessResponse, WireRecord

BYTES_PER_CALL = 256 * 1024
CALLS_MAX = 2 * RECORDS_MAX // RECORDS_PER_CALL


class AccessStore(Protocol):
    @property
    def access(self) -> AccessSet: ...

    async def receive(self, records: list[AccessRecord]) -> None:
        """Stores the valid access records (signed grants, admissions and revocations) among `records`."""


@dataclass
class Draft:
    """Collects another host's access records in memory only, so that they can be inspected before they are stored."""

    access: AccessSet

    async def receive(self, records: list[AccessRecord]) -> None:
        self.access = self.access.merged(records).access


class Exchange(NamedTuple):
    """The result of exchanging access records with another node: the records that either side didn't store."""

    lacking: frozenset[bytes]
    """Ids of the records that the other node hasn't stored."""
    problem: str | None
    """The other node's reason for that."""
    refused: list[AccessRecord]
    """The other node's records that this side doesn't accept."""


async def exchange_access(
    call: Callable[[AccessRequest], Awaitable[AccessResponse]],
    store: AccessStore,
    may_send: Callable[[], bool] = lambda: True,
) -> Exchange:
    """Syncs access records with another node: fetches those that `store` lacks, then sends those that the node lacks.

    `may_send()` is asked in between, because the fetched records can show whether the other node is a member.
    """
    fetched: dict[bytes, AccessRecord] = {}
    sent: set[bytes] = set()
    outgoing: list[AccessRecord] = []
    problem = None
    for _ in range(CALLS_MAX):
        ids = store.access.ids
        request = AccessRequest([*ids.union(fetched)], to_wire_records(outgoing), [*fetched.keys() - ids])
        response = await call(request)
        problem = problem or response.problem
        records = [AccessRecord(*fields) for fields in response.records]
        incoming = {record.id: record for record in records if record.id not in fetched}
        lacking = frozenset(response.lacking)
        outgoing = []
        if incoming:
            fetched |= incoming
            await store.receive(list(incoming.values()))
            continue
        if may_send():
            outgoing = first_page(store.access.records, lacking - sent)
        if not outgoing:
            break
        sent.update(record.id for record in outgoing)
    access = store.access
    refused = [record for record_id, record in fetched.items() if record_id not in access.ids]
    return Exchange(lacking.intersection(record.id for record in access.records), problem, refused)


def first_page(records: Iterable[AccessRecord], wanted: Container[bytes]) -> list[AccessRecord]:
    """Returns as many of the `wanted` records as fit into one message, in their original order."""
    page: list[AccessRecord] = []
    size = 0
    for record in records:
        if len(page) == RECORDS_PER_CALL or size > BYTES_PER_CALL:
            break
        if record.id in wanted:
            page.append(record)
            size += len(record.message) + len(record.signature)
    return page


def to_wire_records(records: Iterable[AccessRecord]) -> list[WireRecord]:
    return [(record.message, record.signature, record.early_ms, record.stored_ms) for record in records]
