"""Formats a problem of the fleet as a sentence, or as a few words."""

from agent.text import formatting
from agent.text.safe_text import elide, shorten_reason, width
from agent.views.drawing.spans import Line, line_width
from agent.views.status.overview import NAMES_MAX, ProblemLine, name_list

REASON_CELLS_MIN = 8
"""Width below which no reason is shown."""


def problem_sentence(problem: ProblemLine, cells: int, ellipsis: str = "…") -> Line:
    """Formats a problem for a width of `cells`, as `web-3 dead 12s: REASON` or `3 nodes dead: web-3, db-1, +1 more`."""
    role = problem.role or "text"
    if not problem.names:
        return [(shorten_reason(problem.status, cells, ellipsis), role)]

    if len(problem.names) == 1:
        durations = [ms for ms in problem.since_ms if ms is not None]
        age = f" {formatting.age(min(durations))}" if durations else ""
        name = elide(problem.names[0], max(12, cells // 2), ellipsis)
        line: Line = [(name, "name"), (f" {problem.status}".rstrip() + age, role)]
    else:
        line = [(problem_summary(problem), role)]

    room = cells - line_width(line) - len(": ")
    names = name_list(problem.names, NAMES_MAX, room) if len(problem.names) > 1 else ""
    detail = "; ".join(filter(None, (names, problem.reason, problem.wait)))
    if width(detail) > room:  # drop the retry countdown before truncating the reason
        detail = "; ".join(filter(None, (names, problem.reason)))
    if detail and room >= REASON_CELLS_MIN:
        line.append((f": {shorten_reason(detail, room, ellipsis)}", "text"))
    return line


def problem_summary(problem: ProblemLine) -> str:
    """Summarises a problem without its reason, as in `web-3 dead` or `3 nodes dead`."""
    if not problem.names:
        return problem.brief or problem.status
    if len(problem.names) == 1:
        return f"{problem.names[0]} {problem.status}".rstrip()
    # `5 nodes left` would say that 5 remain.
    status = "have left" if problem.status == "left" else problem.status
    return f"{len(problem.names)} {problem.noun} {status}"
