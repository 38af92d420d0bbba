"""Makes the rows of the list `checks` from what a keeper holds. Pure."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from functools import cache, partial

from agent.checks.keeper import WAITING, Keeper, Now, Standing
from agent.checks.probers import Host
from agent.core.lists.checks import (
    CONNECT,
    DOWN,
    NAME,
    NO_KEEPER,
    TLS,
    UNKNOWN,
    UP,
    CheckHost,
    Fault,
    HostResult,
    LineDown,
    ListedCheck,
)
from agent.core.lists.listing import Query

NEWS_S = 30.0
"""Time for which a brief list still has a check that is up again."""
NAMES_MAX = 8
Place = tuple[str, str]
"""An address with its port, and the `on` of a check."""


def check_rows(
    keeper: Keeper, query: Query, is_absent: Callable[[str, Standing], bool], now: Now
) -> list[ListedCheck]:
    """Returns the rows that a query selects. A brief list leaves out the past, and the checks of which there is nothing to
    say. `is_absent(host, standing)`: as in `CheckHost`."""
    rows, names_at = [], cache(partial(_names_by_place, keeper))
    group_sizes = cache(partial(_group_sizes, keeper))
    for name, standing in keeper.standings.items():
        history, verdict = standing.history, standing.verdict
        certificate = history.certificate
        is_expiring = certificate is not None and now.ms >= certificate.expiring_at_ms
        is_calm = (
            verdict.state == UP and not (is_expiring or verdict.reason) and now.s - standing.since_s > NEWS_S
        )
        if query.name not in (None, name) or (query.brief and is_calm):
            continue
        results = _results(keeper, standing, now)
        away, is_down = _away_probers(keeper, standing), verdict.state == DOWN
        nodes = {*standing.probers, *standing.owners, *verdict.hosts, *(result.node_id for result in results)}
        nodes.update(host.key for host in away)
        if query.nodes is not None and nodes.isdisjoint(query.nodes):
            continue
        if not query.brief:
            keeper.count_time(standing, now)
        is_recorded = verdict.state == history.state
        since_ms = now.ms - history.changes[-1].at_ms if is_recorded else (now.s - standing.since_s) * 1000
        is_planned = bool(away) and all(host.planned or not host.is_server for host in away)
        has_no_name = is_down and {each.result.step for each in standing.heard if each.result.is_failing} == {
            NAME
        }
        group = NAME if has_no_name else _group(standing)
        rows.append(
            ListedCheck(
                name=name,
                kind=standing.kind,
                target=standing.target_text,
                state=verdict.state,
                since_ms=max(0, round(since_ms)),
                reason=verdict.reason or None,
                cert_expires_at_ms=None if certificate is None else certificate.expires_at_ms,
                uptime=None if query.brief else history.uptime(now.ms),
                results=results,
                took_ms=standing.took_ms,
                cert_left_ms=None if certificate is None else certificate.expires_at_ms - now.ms,
                expiring=is_expiring,
                cert_name=(certificate and certificate.name) or None,
                recent="" if query.brief else history.recent(now.ms),
                hosts=_hosts(keeper, standing, is_absent),
                every_ms=None if standing.target is None else round(standing.target.every_s * 1000),
                fault=_fault(standing, names_at) if is_down else None,
                on=standing.check.on.strip() or None,
                answer=standing.answer if is_down and standing.answer else None,
                answer_ms=round((now.s - standing.answer_s) * 1000) if is_down and standing.answer else None,
                up_ms=_up_ms(standing, results, now) if is_down else None,
                group=group,
                group_size=group_sizes()[group] if group else None,
                away=[CheckHost(host.name, host.key, True) for host in away[:NAMES_MAX]],
                lost=verdict.state == UNKNOWN
                and bool(history.state)
                and not is_planned
                and verdict.reason != WAITING,
                failures=None if standing.target is None else standing.target.failures,
                paused=standing.pause.is_on,
                last_lines=_last_lines(keeper, standing),
                history=history.listed(now.ms) if query.name else None,
                in_doubt=bool(standing.awaited),
            )
        )
    return rows


def _away_probers(keeper: Keeper, standing: Standing) -> list[Host]:
    if standing.target is None or standing.probers or not standing.is_planned:
        return []
    return [host for host in keeper.roster.matching(standing.check.on) if not host.present]


def _up_ms(standing: Standing, results: list[HostResult], now: Now) -> int | None:
    if standing.target is None:
        return max((result.age_ms or 0 for result in results if result.ok), default=None)
    return None if standing.up_s is None else round((now.s - standing.up_s) * 1000)


def _group(standing: Standing) -> str | None:
    if (target := standing.target) is None:
        return None
    return standing.owners[0] if standing.owners else f"{target.endpoint.host}:{target.endpoint.port}"


def _group_sizes(keeper: Keeper) -> Counter[str | None]:
    sizes = Counter(map(_group, keeper.standings.values()))
    sizes[NAME] = sum(bool(each.target and each.target.is_name) for each in keeper.standings.values())
    return sizes


def _place(standing: Standing) -> Place | None:
    """Returns where the probes of a check go; None if that is not known."""
    addresses, target = {heard.result.address for heard in standing.heard}, standing.target
    if target is None or not target.host or not all(addresses) or not addresses:
        return None
    # a name with several addresses may have another first one for each probe
    host = addresses.pop() if len(addresses) == 1 else target.host
    if target.endpoint.scheme != "ping":
        host = f"{f'[{host}]' if ':' in host else host}:{target.endpoint.port}"
    return host, standing.check.on.strip()


def _names_by_place(keeper: Keeper) -> dict[Place | None, list[str]]:
    found: dict[Place | None, list[str]] = {}
    for name in sorted(keeper.standings):
        found.setdefault(_place(keeper.standings[name]), []).append(name)
    return found


def _fault(standing: Standing, names_at: Callable[[], dict[Place | None, list[str]]]) -> Fault | None:
    steps = {heard.result.step for heard in standing.heard if heard.result.is_failing}
    if len(steps) != 1 or not steps <= {CONNECT, TLS} or (place := _place(standing)) is None:
        return None
    names = names_at()[place]
    return Fault(steps.pop(), *place, names[:NAMES_MAX], len(names))


def unjudged_rows(keeper: Keeper, query: Query) -> list[ListedCheck]:
    """Returns the rows of a node that reaches no keeper."""
    return [
        ListedCheck(
            name=name,
            kind=standing.kind,
            target=standing.target_text,
            state=UNKNOWN,
            reason=NO_KEEPER,
            lost=True,
        )
        for name, standing in keeper.standings.items()
        if query.name in (None, name)
    ]


def _hosts(keeper: Keeper, standing: Standing, is_absent: Callable[[str, Standing], bool]) -> list[CheckHost]:
    """Returns the hosts that a check belongs to. An alert is about the first, so those in planned work come last."""
    known = keeper.roster.hosts
    hosts = sorted(
        (known[key] for key in standing.verdict.hosts if key in known), key=lambda h: (h.planned, h.name)
    )
    is_down = standing.verdict.state == DOWN
    return [
        CheckHost(host.name, host.key, not host.present or (is_down and is_absent(host.key, standing)))
        for host in hosts
    ]


def _results(keeper: Keeper, standing: Standing, now: Now) -> list[HostResult]:
    hosts = keeper.roster.hosts
    found = [
        HostResult(
            node=hosts[key].name,
            ok=not result.failures,
            took_ms=result.took_ms,
            age_ms=round((now.s - at_s) * 1000),
            detail=f"{result.detail}; the line of this host is down"
            if result.line_down
            else result.detail or None,
            node_id=key,
            address=result.address or None,
        )
        for key, result, at_s in standing.heard
        if key in hosts
    ]
    if standing.target is None:
        found = [
            HostResult(
                node=hosts[key].name if key in hosts else "a forgotten host",
                ok=runs.ok,
                took_ms=runs.took_ms,
                age_ms=max(0, now.ms - runs.ended_at_ms),
                detail=runs.detail or None,
                node_id=key,
            )
            for key, runs in keeper.runs_of(standing.check).items()
            if runs.ended_at_ms is not None
        ]
    return sorted(found, key=lambda result: result.node)


def _last_lines(keeper: Keeper, standing: Standing) -> list[str] | None:
    """Returns the output of the last run of a heartbeat; of a failed one, if a host's last run has failed."""
    if standing.target is not None:
        return None
    ended = [runs for runs in keeper.runs_of(standing.check).values() if runs.ended_at_ms is not None]
    last = max(
        ended,
        key=lambda runs: (standing.verdict.state == DOWN and not runs.ok, runs.ended_at_ms),
        default=None,
    )
    return None if last is None else list(last.lines)


def line_down(keeper: Keeper) -> LineDown | None:
    """Returns the present hosts that say that their line is down; None if none does."""
    hosts, found, names = keeper.roster.hosts, set[str](), []
    details = Counter[str]()
    for name, standing in keeper.standings.items():
        if cut_off := [heard for heard in standing.heard if heard.result.line_down]:
            found.update(heard.host for heard in cut_off)
            details.update(heard.result.detail for heard in cut_off)
            names.append(name)
    present = sorted((hosts[key].name, key) for key in found if key in hosts and hosts[key].present)
    if not present:
        return None
    paused = all(keeper.standings[name].pause.is_on for name in names)
    return LineDown(
        [CheckHost(*each) for each in present], names, details.most_common(1)[0][0], paused=paused
    )
