"""The page for a phone or a wall: HTML without a script, and without anything from elsewhere. Pure.

It has no login. So it shows only names, states, figures and ages: never a reason, a message, an address or a line of a log.
"""

from __future__ import annotations

import base64
import hashlib
import html
from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

from agent.core.api.lists import Row
from agent.core.formatting import age, finite_number, load_share, rtt, zoned_date
from agent.core.lists.alerts import ListedAlert
from agent.core.lists.checks import CHECKS, UP, ListedCheck, check_problems
from agent.core.lists.decode_row import decode_row
from agent.core.lists.nodes import ListedNode
from agent.core.lists.problem import CUT_OFF, DEAD, Problem, Rank, worst
from agent.core.safe_text import clean
from agent.metrics.last_days import Day
from agent.views.node_causes import causes_of, only_busy
from discovery.lifecycle import State
from discovery.wording import counted

CONTENT_TYPE = "text/html; charset=utf-8"
REFRESH_S = 30
OLD_AFTER_S = 3 * REFRESH_S
"""Time after which a page that wasn't reloaded says so, by a delayed animation."""
NAME_MAX_CHARS = 128
BAD, WARN, QUIET, GOOD = TONES = ("bad", "warn", "quiet", "good")
"""Classes of the style sheet, worst first."""
_HOST_TONES = {State.ALIVE.word: GOOD, State.DEAD.word: BAD, State.DEGRADED.word: WARN}
_TONES_OF_RANKS = {Rank.HEALTHY: GOOD, Rank.NOTE: WARN, Rank.WARNING: WARN, Rank.FAILING: BAD}
_BAR_TONES = {"u": GOOD, "d": BAD, "p": WARN}

STYLE = f"""
:root {{ color-scheme: light dark; --page: #f3f4f6; --card: #fff; --text: #16181d; --faint: #565d69; --line: #d9dce1;
  --good: #17733a; --warn: #8f5a00; --bad: #c21f24; --cpu: #1f62c2; }}
@media (prefers-color-scheme: dark) {{ :root {{ --page: #101216; --card: #1c1f26; --text: #e9ebef; --faint: #a1a8b5;
  --line: #363b46; --good: #4ec878; --warn: #f0b43c; --bad: #ff7470; --cpu: #74aaff; }} }}
* {{ box-sizing: border-box; margin: 0; padding: 0; }}
body {{ background: var(--page); color: var(--text); font: 1rem/1.4 system-ui, sans-serif; padding: 1rem;
  overflow-wrap: anywhere; }}
h1 {{ font-size: 1.4rem; }}
h2 {{ font-size: 1rem; margin: 1.25rem 0 .5rem; }}
ul {{ list-style: none; display: grid; gap: .5rem;
  grid-template-columns: repeat(auto-fill, minmax(min(19rem, 100%), 1fr)); }}
li {{ background: var(--card); border: 1px solid var(--line); border-left: .3rem solid var(--tone); border-radius: .4rem;
  padding: .5rem .7rem; }}
li > p:first-child {{ display: flex; justify-content: space-between; gap: .75rem; }}
.state {{ color: var(--tone); font-weight: 600; flex: none; }}
.facts {{ color: var(--faint); font-size: .875rem; }}
.facts span {{ white-space: nowrap; }}
.bar {{ display: flex; gap: 2px; height: .7rem; margin-top: .35rem; }}
.bar i {{ flex: 1; border-radius: 2px; background: var(--tone); }}
.bar .quiet {{ background: var(--line); }}
svg {{ display: block; width: 100%; height: 2.5rem; margin-top: .35rem; background: var(--page); border-radius: 2px; }}
path {{ fill: none; stroke: currentColor; stroke-width: 1.5; stroke-linecap: round; vector-effect: non-scaling-stroke; }}
.cpu {{ color: var(--cpu); }} .memory {{ color: var(--faint); }} path.memory {{ stroke-dasharray: 1 3; }}
.key {{ font-size: .75rem; }}
.good {{ --tone: var(--good); }} .warn {{ --tone: var(--warn); }}
.bad {{ --tone: var(--bad); }} .quiet {{ --tone: var(--faint); }}
#old {{ visibility: hidden; position: fixed; inset: 0 0 auto; padding: 1rem; background: var(--warn); color: var(--page);
  animation: appear 1ms {OLD_AFTER_S}s forwards; }}
@keyframes appear {{ to {{ visibility: visible; }} }}
"""
_STYLE_HASH = base64.b64encode(hashlib.sha256(STYLE.encode()).digest()).decode()
POLICY = f"default-src 'none'; style-src 'sha256-{_STYLE_HASH}'"
"""Has the browser refuse every script, and everything but this page."""


class Snapshot(NamedTuple):
    """A mesh as one node sees it."""

    mesh: str
    node: str
    at_ms: int
    hosts: Sequence[ListedNode]
    """Rows as in `qd nodes`, without consoles and workstations."""
    checks: Sequence[ListedCheck]
    alerts: Sequence[Row]
    """Rows as in `qd alerts`, of those that haven't ended, each with `cause` and `planned` as in `Alert`."""
    problems: Mapping[str, Sequence[Problem]] = {}
    """The warnings and failures of each list."""
    days: Mapping[str, Day] = {}
    """The last day of each host, by its id."""


class _ShownAlert(ListedAlert, frozen=True, kw_only=True):
    cause: str = ""
    planned: bool = False


class _Card(NamedTuple):
    tone: str
    name: object
    state: object
    facts: Sequence[str]
    bar: str = ""
    day: Day | None = None


def render_status(seen: Snapshot) -> str:
    """Returns the page. In each section problems come first."""
    check_names = {check.name for check in seen.checks}
    alerts = [decode_row(_ShownAlert, row) for row in seen.alerts]
    sections = {
        "alert": [_alert_card(row, check_names) for row in _one_for_each_absence(alerts)],
        "problem": [
            _Card(_TONES_OF_RANKS[each.rank], each.title, each.status, _since(each.since_ms))
            for name, found in seen.problems.items()
            for each in found
            if name != CHECKS.name or each.subject not in check_names
        ],
        "host": [_host_card(row)._replace(day=seen.days.get(row.id)) for row in seen.hosts],
        "check": [_check_card(check, seen.at_ms) for check in seen.checks],
    }
    tone, summary = _summary(sections)
    body = "".join(_section(f"{noun.title()}s", cards) for noun, cards in sections.items() if cards)
    return f"""<!doctype html>
<html lang="en">
<head>
<meta charset="utf-8">
<meta http-equiv="Content-Security-Policy" content="{POLICY}">
<meta name="viewport" content="width=device-width, initial-scale=1">
<meta http-equiv="refresh" content="{REFRESH_S}">
<title>{_text(seen.mesh)}: {summary}</title>
<style>{STYLE}</style>
</head>
<body>
<p id="old">This page is more than {OLD_AFTER_S} s old. Reload it.</p>
<h1 class="{tone}">{_text(seen.mesh)}: <span class="state">{summary}</span></h1>
<p class="facts">As of <span>{zoned_date(seen.at_ms)}</span></p>
<p class="facts">Seen from {_text(seen.node)}; reloads every {REFRESH_S} s</p>
{body}</body>
</html>
"""


def _summary(sections: Mapping[str, Sequence[_Card]]) -> tuple[str, str]:
    """Returns the worst tone, and the problems in a few words."""
    unhealthy = {
        noun: [card.tone for card in cards if card.tone in (BAD, WARN)] for noun, cards in sections.items()
    }
    parts = [counted(len(unhealthy[noun]), noun) for noun in ("host", "check") if unhealthy[noun]]
    words = [f"{' and '.join(parts)} unhealthy"] if parts else []
    words += [counted(len(unhealthy[noun]), noun) for noun in ("problem", "alert") if unhealthy[noun]]
    return min((GOOD, *(tone for each in unhealthy.values() for tone in each)), key=TONES.index), ", ".join(
        words
    ) or "no problems"


def _one_for_each_absence(alerts: Sequence[_ShownAlert]) -> list[_ShownAlert]:
    """Several rules have an alert for a host that is missing, as `check failed` for its checks. The one sent is kept."""
    ordered = sorted(alerts, key=lambda row: row.told_at_ms is not None)
    return list(
        {
            (row.cause, row.node) if row.cause in (DEAD, CUT_OFF) else at: row
            for at, row in enumerate(ordered)
        }.values()
    )


def _alert_card(row: _ShownAlert, check_names: set[str]) -> _Card:
    """The subject of an alert can be any text, so only the name of a check is shown."""
    about = row.subject if row.subject in check_names else row.node
    name = f"{row.name}: {about}" if about else row.name
    if row.cause == CUT_OFF:
        name = f"{about} lost contact with its mesh"
    state = row.state
    if state == "silenced" and row.planned:  # one that was sent is older than the work
        state = "planned work" if row.told_at_ms is None else "firing"
    return _Card(BAD if state == "firing" else WARN, name, state, _since(row.since_ms))


def _host_card(row: ListedNode) -> _Card:
    state = "suspect" if row.suspect else str(row.state)
    tone = WARN if row.suspect or row.overdue else _HOST_TONES.get(state, QUIET)
    if state == State.DEGRADED.word and only_busy(causes_of(row.data)) and not row.overdue:
        tone = QUIET
        state = "degraded by load"
    shares = {"CPU": row.cpu, "memory": row.mem, "disk": row.disk}
    facts = [f"{label} {load_share(label, share)}" for label, share in shares.items() if share is not None]
    if facts:
        facts.append(f"{age(row.vitals_age_ms)} ago")
    elif row.last_seen_ms is not None:
        facts.append(f"last seen {age(row.last_seen_ms)} ago")
    return _Card(tone, row.name, state, facts if tone == GOOD else [*_since(row.since_ms), *facts])


def _check_card(check: ListedCheck, now_ms: int) -> _Card:
    rank, facts = worst(check_problems(check)).rank, _since(check.since_ms)
    tone = GOOD if rank == Rank.NOTE else _TONES_OF_RANKS[rank]  # a note is in the reason, which isn't shown
    tone = QUIET if tone == GOOD and check.state != UP else tone
    is_job = check.kind in ("heartbeat", "command")
    if check.took_ms is not None and not is_job:
        facts.append(rtt(check.took_ms))
    if check.uptime is not None:
        facts.append(f"{int(check.uptime * 10_000) / 100:g}% up")
    if check.expiring and check.cert_expires_at_ms is not None:
        left_ms = check.cert_expires_at_ms - now_ms
        facts.append(f"certificate expires in {age(left_ms)}" if left_ms > 0 else "certificate has expired")
    if ages := [result.age_ms for result in check.results if result.age_ms is not None]:
        facts.append(f"{'ran' if is_job else 'probed'} {age(min(ages))} ago")
    return _Card(tone, check.name, check.state, facts, check.recent)


def _since(ms: object) -> list[str]:
    return [] if ms is None else [f"for {age(finite_number(ms))}"]


def _section(title: str, cards: Iterable[_Card]) -> str:
    ordered = sorted(cards, key=lambda card: (TONES.index(card.tone), str(card.name)))
    return f"<h2>{title}</h2>\n<ul>\n{''.join(map(_item, ordered))}</ul>\n"


def _item(card: _Card) -> str:
    facts = " · ".join(f"<span>{_text(fact)}</span>" for fact in card.facts)
    bar = "".join(f'<i class="{_BAR_TONES.get(letter, QUIET)}"></i>' for letter in card.bar)
    return (
        f'<li class="{card.tone}"><p><b>{_text(card.name)}</b> <span class="state">{_text(card.state)}</span></p>'
        f'<p class="facts">{facts}</p>'
        + (f'<p class="bar" role="img" aria-label="The last 12 hours">{bar}</p>' if bar else "")
        + (_plot(card.day) if card.day else "")
        + "</li>\n"
    )


def _plot(day: Day) -> str:
    """Returns CPU and memory from 0 to 100 %, with gaps where nothing is recorded."""
    paths = "".join(
        f'<path class="{name}" d="{_strokes(shares)}"/>' for name, shares in day._asdict().items()
    )
    return (
        f'<svg viewBox="0 -3 {max(1, len(day.cpu))} 106" preserveAspectRatio="none" role="img" '
        f'aria-label="CPU and memory of the last day">{paths}</svg>'
        '<p class="facts key"> last day: <b class="cpu">CPU</b> <b class="memory">memory</b></p>'
    )


def _strokes(shares: Sequence[float | None]) -> str:
    """Returns the path through the middle of each step. Behind a gap it begins again."""
    return "".join(
        f"{'M' if not at or shares[at - 1] is None else 'L'}{at + 0.5} {100 - round(share * 100)}h0"
        for at, share in enumerate(shares)
        if share is not None
    )


def _text(value: object) -> str:
    return html.escape(clean(value)[:NAME_MAX_CHARS])
