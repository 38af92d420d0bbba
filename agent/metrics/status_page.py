"""Renders the status page: self-contained HTML without scripts, for a phone or a wall display. Pure.

The page has no login, so it shows only names, states, metrics and ages: never reasons, messages, addresses or log
lines.
"""

import base64
import hashlib
import html
from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

from agent.metrics.daily_usage import DailyUsage
from agent.protocol.api.lists import Row
from agent.protocol.lists.alerts import ListedAlert
from agent.protocol.lists.checks import CHECKS, UP, ListedCheck, check_problems
from agent.protocol.lists.decode_row import decode_row
from agent.protocol.lists.nodes import ListedNode
from agent.protocol.lists.problem import CUT_OFF, DEAD, Problem, Rank, worst
from agent.text.formatting import age, finite_number, load_share, rtt, zoned_date
from agent.views.events.node_causes import causes_of, only_busy
from discovery.lifecycle import State
from discovery.text import clean
from discovery.wording import counted

CONTENT_TYPE = "text/html; charset=utf-8"
REFRESH_S = 30
OLD_AFTER_S = 3 * REFRESH_S
"""Age at which a page that failed to reload shows a warning, by means of a delayed CSS animation."""
NAME_MAX_CHARS = 128
BAD = "bad"
WARN = "warn"
QUIET = "quiet"
GOOD = "good"
TONES = (BAD, WARN, QUIET, GOOD)
"""The CSS classes that colour a card by severity, worst first."""
_HOST_TONES = {State.ALIVE.word: GOOD, State.DEAD.word: BAD, State.DEGRADED.word: WARN}
_RANK_TONES = {Rank.HEALTHY: GOOD, Rank.NOTE: WARN, Rank.WARNING: WARN, Rank.FAILING: BAD}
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
"""The Content Security Policy, which blocks all scripts and external resources."""


class Snapshot(NamedTuple):
    """The state of a mesh that the status page shows, as known to one node."""

    mesh: str
    node: str
    at_ms: int
    hosts: Sequence[ListedNode]
    """Rows as in `qd nodes`, without consoles and workstations."""
    checks: Sequence[ListedCheck]
    alerts: Sequence[Row]
    """The unresolved alerts as rows of `qd alerts`, plus the fields `cause` and `planned` of `Alert`."""
    problems: Mapping[str, Sequence[Problem]] = {}
    """The warnings and failures of each list."""
    days: Mapping[str, DailyUsage] = {}
    """Each host's CPU and memory usage of the last 24 hours, by node id."""


class _ShownAlert(ListedAlert, frozen=True, kw_only=True):
    cause: str = ""
    planned: bool = False


class _Card(NamedTuple):
    tone: str
    name: object
    state: object
    facts: Sequence[str]
    bar: str = ""
    day: DailyUsage | None = None


def render_status(snapshot: Snapshot) -> str:
    """Returns the page. In each section problems come first."""
    check_names = {check.name for check in snapshot.checks}
    alerts = [decode_row(_ShownAlert, row) for row in snapshot.alerts]
    sections = {
        "alert": [_alert_card(row, check_names) for row in _deduplicate_outages(alerts)],
        "problem": _problem_cards(snapshot.problems, check_names),
        "host": [_host_card(row)._replace(day=snapshot.days.get(row.id)) for row in snapshot.hosts],
        "check": [_check_card(check, snapshot.at_ms) for check in snapshot.checks],
    }
    tone, summary = _summary(sections)
    body = "".join(_section_html(f"{noun.title()}s", cards) for noun, cards in sections.items() if cards)
    return f"""<!doctype html>
<html lang="en">
<head>
<meta charset="utf-8">
<meta http-equiv="Content-Security-Policy" content="{POLICY}">
<meta name="viewport" content="width=device-width, initial-scale=1">
<meta http-equiv="refresh" content="{REFRESH_S}">
<title>{_escape(snapshot.mesh)}: {summary}</title>
<style>{STYLE}</style>
</head>
<body>
<p id="old">This page is more than {OLD_AFTER_S} s old. Reload it.</p>
<h1 class="{tone}">{_escape(snapshot.mesh)}: <span class="state">{summary}</span></h1>
<p class="facts">As of <span>{zoned_date(snapshot.at_ms)}</span></p>
<p class="facts">Seen from {_escape(snapshot.node)}; reloads every {REFRESH_S} s</p>
{body}</body>
</html>
"""


def _summary(sections: Mapping[str, Sequence[_Card]]) -> tuple[str, str]:
    """Returns (tone, headline): the CSS class of the worst card, and a text such as `2 hosts unhealthy, 1 alert`."""
    counts = {}
    tones = [GOOD]
    for noun, cards in sections.items():
        unhealthy_tones = [card.tone for card in cards if card.tone in (BAD, WARN)]
        counts[noun] = len(unhealthy_tones)
        tones += unhealthy_tones

    unhealthy = [counted(counts[noun], noun) for noun in ("host", "check") if counts[noun]]
    phrases = [f"{' and '.join(unhealthy)} unhealthy"] if unhealthy else []
    phrases += [counted(counts[noun], noun) for noun in ("problem", "alert") if counts[noun]]
    return min(tones, key=TONES.index), ", ".join(phrases) or "no problems"


def _deduplicate_outages(alerts: Sequence[_ShownAlert]) -> list[_ShownAlert]:
    """Keeps one alert per unreachable host, preferring an alert that was notified.

    Several rules fire for such a host, for example `check failed` for its checks.
    """
    unique: dict[object, _ShownAlert] = {}
    notified_last = sorted(alerts, key=lambda alert: alert.told_at_ms is not None)
    for index, alert in enumerate(notified_last):
        key = (alert.cause, alert.node) if alert.cause in (DEAD, CUT_OFF) else index
        unique[key] = alert
    return list(unique.values())


def _problem_cards(problems_by_list: Mapping[str, Sequence[Problem]], check_names: set[str]) -> list[_Card]:
    cards = []
    for list_name, problems in problems_by_list.items():
        for problem in problems:
            if list_name == CHECKS.name and problem.subject in check_names:
                continue  # The check has its own card.
            tone = _RANK_TONES[problem.rank]
            cards.append(_Card(tone, problem.title, problem.status, _since(problem.since_ms)))
    return cards


def _alert_card(row: _ShownAlert, check_names: set[str]) -> _Card:
    """Returns the card that shows an alert on the status page.

    The page needs no login, and an alert's subject can be arbitrary text. So the subject is shown only if it is in
    `check_names`, and the node's name is shown otherwise.
    """
    subject = row.subject if row.subject in check_names else row.node
    name = f"{row.name}: {subject}" if subject else row.name
    if row.cause == CUT_OFF:
        name = f"{subject} lost contact with its mesh"
    state = row.state
    if state == "silenced" and row.planned:  # An alert that was notified began before the planned work.
        state = "planned work" if row.told_at_ms is None else "firing"
    return _Card(BAD if state == "firing" else WARN, name, state, _since(row.since_ms))


def _host_card(row: ListedNode) -> _Card:
    state = "suspect" if row.suspect else str(row.state)
    tone = WARN if row.suspect or row.overdue else _HOST_TONES.get(state, QUIET)
    if state == State.DEGRADED.word and only_busy(causes_of(row)) and not row.overdue:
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
    """Returns the card that shows a health check on the status page.

    The card's tone (its CSS class) follows the severity of the check's worst problem. Its facts are short texts, such as
    the response time and the uptime.
    """
    rank = worst(check_problems(check)).rank
    facts = _since(check.since_ms)
    # A mere note doesn't colour the card, because the page doesn't show the text that would explain it.
    tone = GOOD if rank == Rank.NOTE else _RANK_TONES[rank]
    # A check that has no problem, but isn't up either, gets a neutral colour.
    if tone == GOOD and check.state != UP:
        tone = QUIET

    # These kinds run a program instead of probing an address, so their duration is no response time.
    is_job = check.kind in ("heartbeat", "command")
    if check.took_ms is not None and not is_job:
        facts.append(rtt(check.took_ms))
    if check.uptime is not None:
        # Rounded down to two decimals, so that 99.999% never shows as 100%.
        facts.append(f"{int(check.uptime * 10_000) / 100:g}% up")
    if check.expiring and check.cert_expires_at_ms is not None:
        left_ms = check.cert_expires_at_ms - now_ms
        facts.append(f"certificate expires in {age(left_ms)}" if left_ms > 0 else "certificate has expired")
    ages = [result.age_ms for result in check.results if result.age_ms is not None]
    if ages:
        facts.append(f"{'ran' if is_job else 'probed'} {age(min(ages))} ago")
    return _Card(tone, check.name, check.state, facts, check.recent)


def _since(ms: object) -> list[str]:
    return [] if ms is None else [f"for {age(finite_number(ms))}"]


def _section_html(title: str, cards: Iterable[_Card]) -> str:
    ordered = sorted(cards, key=lambda card: (TONES.index(card.tone), str(card.name)))
    return f"<h2>{title}</h2>\n<ul>\n{''.join(map(_card_html, ordered))}</ul>\n"


def _card_html(card: _Card) -> str:
    facts = " · ".join(f"<span>{_escape(fact)}</span>" for fact in card.facts)
    bar = "".join(f'<i class="{_BAR_TONES.get(letter, QUIET)}"></i>' for letter in card.bar)
    return (
        f'<li class="{card.tone}"><p><b>{_escape(card.name)}</b> <span class="state">{_escape(card.state)}</span></p>'
        f'<p class="facts">{facts}</p>'
        + (f'<p class="bar" role="img" aria-label="The last 12 hours">{bar}</p>' if bar else "")
        + (_plot(card.day) if card.day else "")
        + "</li>\n"
    )


def _plot(day: DailyUsage) -> str:
    """Returns an SVG plot of CPU and memory usage from 0 to 100 %, with gaps where data is missing."""
    paths = "".join(
        f'<path class="{name}" d="{_path_data(shares)}"/>' for name, shares in day._asdict().items()
    )
    return (
        f'<svg viewBox="0 -3 {max(1, len(day.cpu))} 106" preserveAspectRatio="none" role="img" '
        f'aria-label="CPU and memory of the last day">{paths}</svg>'
        '<p class="facts key"> last day: <b class="cpu">CPU</b> <b class="memory">memory</b></p>'
    )


def _path_data(shares: Sequence[float | None]) -> str:
    """Returns SVG path data for a line through the values, interrupted at each None."""
    segments = []
    for index, share in enumerate(shares):
        if share is None:
            continue
        starts_line = index == 0 or shares[index - 1] is None
        command = "M" if starts_line else "L"
        segments.append(f"{command}{index + 0.5} {100 - round(share * 100)}h0")
    return "".join(segments)


def _escape(value: object) -> str:
    return html.escape(clean(value)[:NAME_MAX_CHARS])
