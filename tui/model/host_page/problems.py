"""The heading and the Problems panel of the host page."""

import sys
from collections.abc import Iterator
from dataclasses import replace
from typing import NamedTuple

import msgspec

from agent.host.changes.hint import likely_cause
from agent.protocol.lists.host_details import LOGINS, ListedLogin
from agent.protocol.lists.problem import Problem, Rank, worst
from agent.protocol.lists.unwatched import UNWATCHED, is_lasting_gap_shown
from agent.text import formatting
from agent.text.safe_text import width, wrap
from agent.views.drawing.spans import Line, fit_pieces, justify, line_width
from agent.views.events.node_causes import DAEMON_CODES
from agent.views.fleet.node_detail import node_detail
from agent.views.fleet.node_row import READ_ONLY_MARK, node_marks
from agent.views.lists.daemons import capacity_text
from discovery.lifecycle import CauseCode
from discovery.text import clean
from discovery.wording import some_names
from tui.model.fleet.problem_items import ProblemItem, count_label, problem_lines, state_title
from tui.model.host_page import node_sections, selection
from tui.model.host_page.content import HostState, PanelContent, PanelRow, with_load_state
from tui.model.host_page.facts import state_text, uptime_text
from tui.model.host_page.report import HOST_LISTS, PAGE, PROBLEM_SOURCES
from tui.model.line_layout import clip
from tui.model.page_parts import without_margin

SEPARATOR = " · "
ERROR_LINES_MAX = 3
_LISTED_CAUSES = DAEMON_CODES | {CauseCode.SERVICE, CauseCode.FILE_SYSTEM, CauseCode.HARDWARE}
"""Causes of a host's state that a list describes in more detail."""


class _ListedProblem(NamedTuple):
    """The worst problem of one service, check or other list row."""

    problem: Problem
    source: str
    """The key in `HostReport.sources` of the list that has the row."""
    row: PanelRow
    """The panel's row for this problem, still without lines."""


def heading(host: HostState, cells: int) -> Line:
    """Returns the host's name and state, as many facts as fit, and the age of the data."""
    row = host.row
    state = state_text(row, host.now, host.glyphs)
    name: Line = [(f" {row.mesh} › ", "soft"), (row.name, "accent"), (f"  {state}  ", row.role)]
    age = _data_age(host)
    room = cells - line_width(age) - 1
    facts_cells = room - line_width(name)
    pieces: list[Line] = [[(READ_ONLY_MARK, "soft")]] if row.fields.read_only else []
    logins = _logins_text(host, facts_cells - sum(line_width(piece) + len(SEPARATOR) for piece in pieces))
    if logins:
        pieces.append([("logged in: ", "soft"), (logins, "text")])
    pieces += [[(fact, "soft")] for fact in _facts(host) if fact]
    facts = fit_pieces(pieces, facts_cells, (SEPARATOR, "dim"))
    return justify(clip([*name, *facts], room), age, cells)


def _data_age(host: HostState) -> Line:
    row = host.row
    if not row.present or row.is_stale(host.now):
        return [(f"last seen {formatting.age(row.age_ms(host.now))} ago ", "warn")]
    age_ms = host.report.page_age_ms(host.now)
    return [] if age_ms is None else [(f"{formatting.age(age_ms)} old ", "soft")]


def login_text(login: ListedLogin) -> str:
    terminal = f" on {login.terminal}" if login.terminal else ""
    remote = f" from {login.remote}" if login.remote else ""
    return f"{login.user}{terminal}{remote} for {formatting.age(login.since_ms)}"


def _logins_text(host: HostState, cells: int) -> str:
    """Describes the host's login sessions, newest first, in as much detail as fits. The Facts panel lists all of them."""
    logins = sorted(host.report.rows(LOGINS), key=lambda login: login.since_ms or 0)
    if not logins or host.report.sources["logins"].error:
        return ""
    newest = logins[0]
    brief = " ".join(
        filter(None, (newest.user, newest.terminal, newest.remote, formatting.age(newest.since_ms)))
    )
    others = f" +{len(logins) - 1}" if logins[1:] else ""
    choices = (", ".join(map(login_text, logins)), login_text(newest) + others, brief + others)
    users = some_names(dict.fromkeys(login.user for login in logins), 3)
    return next((text for text in choices if width(f"logged in: {text}") <= cells), users)


def _facts(host: HostState) -> Iterator[str | None]:
    row = host.row
    yield row.fields.os
    yield from capacity_text(row.fields.capacity).split(", ")
    yield uptime_text(row, host.now)
    yield (row.fields.addr or "").rpartition(":")[0]
    for word, role, _ in node_marks(row, host.fleet.my_id, host.fleet.publishers, host.glyphs.lease):
        if role != "hot" and word != READ_ONLY_MARK:
            yield word


def problems(host: HostState, cells: int, max_lines: int | None = None) -> PanelContent:
    """Returns the Problems panel, worst first. Each problem has its error and the change that may have caused it.

    Long errors and changes are wrapped, as long as the panel has at most `max_lines` lines.
    """
    entries = [(replace(item, detail=host.with_keys(item.detail)), row) for item, row in _entries(host)]

    items = [item for item, _ in entries]
    height = sys.maxsize if max_lines is None else max(len(items), max_lines)
    lines = problem_lines(items, cells, height, host.glyphs)
    spare = height - len(lines)
    rows = []
    for item, row in entries:
        item_lines = [line for line, owner in lines if owner is item]
        error = wrap(item.detail, cells - 2)[:ERROR_LINES_MAX]
        if item.title and 1 < len(error) <= spare + 1:
            # The error's own line is too short for it, and its end often names the file.
            item_lines[1:2] = [[(f"  {part}", "text")] for part in error]
            spare -= len(error) - 1
        rows.append(replace(row, lines=item_lines))
    content = PanelContent("Problems", rows + _notices(host, cells), count_label(items), notice="No problems")
    return with_load_state(content, host, *(PROBLEM_SOURCES if host.row.present else (PAGE,)))


def _entries(host: HostState) -> list[tuple[ProblemItem, PanelRow]]:
    """Returns (problem, selectable row) pairs in display order. The caller fills in the text of each row."""
    listed = [entry for entry in _listed_problems(host) if _is_shown(host, entry.problem, entry.source)]
    listed.sort(key=lambda entry: -entry.problem.rank)
    serious = [entry.problem for entry in listed if selection.is_serious(entry.problem)]
    newest_ms = _newest_problem_age_ms(host, listed)
    entries = [(_item(host, problem, source, newest_ms), row) for problem, source, row in listed]

    state = [(item, PanelRow("state", ())) for item in _state_items(host, has_listed_problems=bool(serious))]
    entries = entries + state if host.row.present else state + entries
    for word, role, advice in node_marks(host.row):
        if role == "hot":
            entries.append((ProblemItem("degraded", word, detail=advice), PanelRow(word, ())))
    return entries


def _newest_problem_age_ms(host: HostState, listed: list[_ListedProblem]) -> float:
    """Returns the age of the host's newest serious problem with a service, disk or device; 0 if there is none.

    The agent (`NodeHealth`) reports the times of the host's changes relative to the start of that problem.
    """
    ages_ms = []
    for problem, source, _ in listed:
        is_dated_by_agent = bool(problem.daemons) or source in ("disks", "hardware")
        age_ms = _age_ms(host, problem, source)
        if is_dated_by_agent and selection.is_serious(problem) and age_ms is not None:
            ages_ms.append(age_ms)
    return min(ages_ms, default=0.0)


def _age_ms(host: HostState, problem: Problem, source: str) -> float | None:
    if problem.since_ms is None:
        return None
    return problem.since_ms + host.report.elapsed_ms(source, host.now)


def has_problem(host: HostState) -> bool:
    """Returns True if the host has a problem that the Fleet view flags, such as a failed service.

    A failed check doesn't count, because it is a problem of the whole mesh.
    """
    return any(
        selection.is_serious(each.problem) for each in _listed_problems(host) if each.source != "checks"
    )


def _is_shown(host: HostState, problem: Problem, source: str) -> bool:
    """Returns True if the Problems panel lists this problem or informational note."""
    if source == UNWATCHED.name and problem.rank == Rank.NOTE and not problem.is_blind_spot:
        return is_lasting_gap_shown(problem.label, is_read_only=host.row.fields.read_only)
    return problem.rank > Rank.HEALTHY


def _listed_problems(host: HostState) -> Iterator[_ListedProblem]:
    """Yields the worst problem of each of the host's services, checks and other monitored items, such as disks.

    Healthy items are included, with the rank HEALTHY. For an offline host, only checks are included.
    """
    if host.row.present:
        for service in host.services:
            source = PAGE if service.kind == "daemon" else "services"
            yield _ListedProblem(worst(service.problems), source, PanelRow(service.id, (), service=service))
        for name in HOST_LISTS:
            for index, problem in enumerate(selection.row_problems(name, host.report.sources[name].rows)):
                yield _ListedProblem(
                    problem, name, PanelRow(f"{name} {index}", (), link_target=host.locator(name))
                )
    for check in host.report.checks():
        if check.belongs_to(host.row.id):
            row = PanelRow(check.id, (), check=check, link_target=host.locator("checks"))
            yield _ListedProblem(worst(check.on_host(host.row.id).problems), "checks", row)


def _item(host: HostState, problem: Problem, source: str, newest_ms: float) -> ProblemItem:
    elapsed_ms = host.report.elapsed_ms(source, host.now)
    retry_ms = (problem.retry_ms or 0.0) - elapsed_ms
    age_ms = _age_ms(host, problem, source)
    began_ms = 0 if age_ms is None else round(newest_ms - age_ms)
    return ProblemItem(
        role="dead" if problem.rank >= Rank.FAILING else "degraded",
        title=f"{problem.label} {problem.status}",
        age_ms=age_ms,
        detail=problem.reason or "",
        retry=f"retry in {formatting.countdown(retry_ms)}" if retry_ms > 0 else "",
        hint=_likely_change(host, problem, began_ms),
        count=1 if selection.is_serious(problem) else 0,
    )


def _likely_change(host: HostState, problem: Problem, began_ms: int) -> str:
    """Returns a hint that names a recent change on the host as the likely cause of a service's problem; empty if none."""
    if not problem.daemons or problem.rank == Rank.NOTE:
        return ""
    return _change_hint(host, began_ms, problem.subject, problem.reason or "", is_guest=problem.is_guest)


def _change_hint(
    host: HostState, began_ms: int = 0, service: str = "", error: str = "", *, is_guest: bool = False
) -> str:
    """Returns a `Changed: …` line about the change on the host that likely caused a problem; empty if none.

    `began_ms` is when the problem began, relative to the start of the host's newest problem. Earlier times are
    negative.
    """
    if host.report.page is None:
        return ""
    changes = selection.related_changes(host.report.page)
    dated = [
        msgspec.structs.replace(change, at_ms=-(change.before_ms or 0))
        for change in changes
        if change.kind not in ("", "boot")
    ]
    hint = likely_cause(dated, began_ms, service, error, is_guest=is_guest)
    return f"Changed: {clean(hint)}" if hint else ""


def _state_items(host: HostState, *, has_listed_problems: bool) -> list[ProblemItem]:
    """Returns a Problems panel item that explains the host's state, or none if other items already explain it."""
    row = host.row
    reason = node_detail(row, host.now, host.fleet.mesh_of(row))
    is_in_service = row.state in ("alive", "degraded") and not row.maintenance and not row.fields.cordoned
    is_explained = has_listed_problems and all(cause.code in _LISTED_CAUSES for cause in row.causes)
    if not reason or (is_in_service and is_explained):
        return []
    if row.state == "alive":
        return [ProblemItem("", "", detail=reason, count=0)]
    hint = _change_hint(host) if row.state == "dead" else ""
    title = state_title("busy" if row.is_degraded_by_load else row.word)
    count = 1 if row.state in ("dead", "degraded") and not row.is_degraded_by_load else 0
    return [
        ProblemItem(row.state, title, age_ms=row.since_ms(host.now), detail=reason, hint=hint, count=count)
    ]


def _notices(host: HostState, cells: int) -> list[PanelRow]:
    page = host.report.page
    if page is None or not host.row.present:
        return []
    sections = {
        "maintenance": node_sections.maintenance(page, host.report.elapsed_ms(PAGE, host.now), cells),
        "backpressure": node_sections.backpressure(page, cells),
    }
    return [PanelRow(key, without_margin(lines)) for key, lines in sections.items() if lines]
