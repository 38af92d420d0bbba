"""Serves `service_history`: the hourly CPU and memory use of one service, even if its node is offline."""

import asyncio
import logging
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass

import msgspec

from agent.chain.journal.service_recorder import own_periods, periods_in
from agent.chain.journal.service_rollup import SERVICES_KIND, PackedPeriod, Period, merge_periods, unpack
from agent.chain.replication.feed_store import FeedStore
from agent.context.node_context import NodeContext
from agent.host.services.host_services import HostServices
from agent.host.services.service import KINDS, FoundService
from agent.protocol.api.history import (
    OWN_SERVICE_HISTORY,
    SERVICE_HISTORY_DAYS,
    ServiceHistory,
    ServiceHistoryQuery,
    ServiceHour,
)
from agent.protocol.ops.op_args import Service
from agent.rpc.history.history_sources import HistorySources, clock_shift_ms, copied_feed
from agent.spec.unit_names import possible_names
from discovery.errors import Refused, RemoteError
from discovery.identity import id_text
from discovery.links import Link
from discovery.time_units import HOUR_MS

logger = logging.getLogger(__name__)

LOOKUP_TIMEOUT_S = 1.5
"""Timeout for systemd and the container engines to resolve a service name. The recorded names are the fallback."""


@dataclass
class ServiceHistoryMethods:
    """Serves a service's usage history from its node's journal, or from a copy of that journal."""

    context: NodeContext
    store: FeedStore
    sources: HistorySources
    host_services: HostServices

    async def history(self, link: Link, query: ServiceHistoryQuery) -> ServiceHistory:
        """Returns a service's usage history from its node, or else from the newest copy of that node's journal."""
        _validate(query)
        responses = await self.sources.ask(
            query.node, None, OWN_SERVICE_HISTORY, query, lambda: self._read_local(query)
        )
        return max(responses, key=lambda response: response.last_ms or 0)

    async def own(self, link: Link, query: ServiceHistoryQuery) -> ServiceHistory:
        _validate(query)
        return await self._read_local(query)

    async def _read_local(self, query: ServiceHistoryQuery) -> ServiceHistory:
        if query.node == id_text(self.context.id):
            shift_ms = clock_shift_ms(query.now_ms)
            existing = await self._existing_service(query.service)
            return await read_history(own_periods(self.context.journal), query, existing, shift_ms)
        feed = copied_feed(self.store, query.node, self.context.name)
        stored = self.store.records(feed.chain, feed.writer, containing=SERVICES_KIND.encode())
        try:
            history = await read_history(periods_in(each.record for each in stored), query)
        except Refused as error:
            if error.code != "unknown":
                raise
            # The name may be right: the copy lacks the hour in which the node went offline.
            raise Refused(
                "unknown",
                f"{query.service}: its host doesn't respond, and the copy on {self.context.name} has no complete hour "
                "of it in this period; check the name, look further back, or use `qd top --at`",
            ) from error
        return msgspec.structs.replace(history, from_replica=self.context.name)

    async def _existing_service(self, name: str) -> FoundService | None:
        """Resolves a name as `qd restart` does. Returns None if the service is gone, or its manager doesn't respond."""
        try:
            async with asyncio.timeout(LOOKUP_TIMEOUT_S):
                return await self.host_services.find_any(Service(name))
        except (Refused, TimeoutError) as error:
            if isinstance(error, Refused) and error.code == "ambiguous":
                raise
            logger.debug("looking for the service among the recorded names: %r", error)
            return None


def _validate(query: ServiceHistoryQuery) -> None:
    if not 0 < query.to_ms - query.from_ms <= SERVICE_HISTORY_DAYS * 24 * HOUR_MS:
        raise RemoteError(f"service_history: at most {SERVICE_HISTORY_DAYS} days expected")
    try:
        msgspec.convert({"name": query.service}, Service)
    except msgspec.ValidationError as error:
        raise Refused("unknown", "invalid service name; use NODE/NAME, as `qd services` shows it") from error


async def read_history(
    periods: Iterable[PackedPeriod],
    query: ServiceHistoryQuery,
    existing: FoundService | None = None,
    shift_ms: int = 0,
) -> ServiceHistory:
    """Returns the hourly CPU and memory usage of the service `existing`, or else of a former one that the query names.

    `shift_ms` is how far the node's clock is ahead of the caller's. Raises Refused `unknown` or `ambiguous`.
    """
    candidates = _possible_services(query.service) if existing is None else [existing]
    hours = range((query.from_ms + shift_ms) // HOUR_MS, (query.to_ms + shift_ms) // HOUR_MS + 1)
    by_hour = await _read_hours(periods, hours, [candidate.key for candidate in candidates])
    service = existing or _recorded_service(query.service, candidates, by_hour.values())
    recorded = {hour: period for hour, period in by_hour.items() if service.key in period.services}
    return ServiceHistory(
        kind=service.kind,
        name=service.title,
        from_ms=hours.start * HOUR_MS - shift_ms,
        hours=[_service_hour(recorded[hour], service) if hour in recorded else None for hour in hours],
        first_ms=min((period.from_ms - shift_ms for period in recorded.values()), default=None),
        last_ms=max((period.to_ms - shift_ms for period in recorded.values()), default=None),
    )


async def _read_hours(
    periods: Iterable[PackedPeriod], hours: range, keys: Collection[str]
) -> Mapping[int, Period]:
    """Returns the usage records combined by hour. After a restart or a clock jump, an hour has several, in any order."""
    by_hour: dict[int, Period] = {}
    for packed in periods:
        await asyncio.sleep(0)
        hour = packed.to_ms // HOUR_MS
        if hour not in hours:
            continue
        try:
            period = unpack(packed, keys)
        except ValueError as error:
            logger.debug("skipping a record of hour %d: %s", hour, error)
            continue
        if period.services:
            by_hour[hour] = merge_periods(by_hour[hour], period) if hour in by_hour else period
    return by_hour


def _possible_services(text: str) -> list[FoundService]:
    """Returns the services that `NAME` or `KIND:NAME` can mean."""
    given_kind, _, name = text.rpartition(":")
    return [
        FoundService(kind, full_name)
        for kind in KINDS
        if given_kind in ("", kind)
        for full_name in (possible_names(name) if kind == "unit" else [name])
    ]


def _recorded_service(
    text: str, candidates: Iterable[FoundService], periods: Iterable[Period]
) -> FoundService:
    keys = {key for period in periods for key in period.services}
    matches = [candidate for candidate in candidates if candidate.key in keys]
    if not matches:
        raise Refused(
            "unknown",
            f"{text}: no service of that name was recorded in this period; "
            "check the name with `qd services --all`, or look further back",
        )
    # As in `qd restart`, a daemon wins over other services of its name, and a guest loses.
    matches = [match for match in matches if match.kind != "guest"] or matches
    if len(matches) > 1 and matches[0].kind != "daemon":
        choices = " or ".join(match.key for match in matches)
        raise Refused("ambiguous", f"{text}: several services had that name; use {choices}")
    return matches[0]


def _service_hour(period: Period, service: FoundService) -> ServiceHour:
    usage = period.services[service.key]
    return ServiceHour(
        round(usage.cpu, 5), usage.cpu_peak, round(usage.mem_bytes), round(usage.mem_peak_bytes)
    )
