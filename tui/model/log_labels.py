"""Labels of the Logs view: its subject, line count, source column and empty states."""

from collections.abc import Callable, Sequence
from dataclasses import replace

from agent.text.safe_text import elide, width
from agent.views.drawing.spans import Line
from agent.views.events.logs import LogLine, LogSource
from agent.views.filters.locator import Locator
from agent.views.tables.table import CellContext, Column
from discovery.wording import counted

SOURCE_ROLES = ("cpu", "mem", "info", "ok")
"""Colours that tell merged logs apart. Red and yellow are reserved for problems."""


def _without_kind(service: str) -> str:
    return service.removeprefix("unit:").removeprefix("container:").removeprefix("guest:")


def describe_logs(names: Sequence[str]) -> str:
    """Describes the selected logs: `nginx on web-1`, `4 logs`."""
    if len(names) != 1:
        return f"{len(names)} logs"
    node, _, service = names[0].partition("/")
    return f"{_without_kind(service)} on {node}" if service else f"events of {node}"


def source_column(column: Column[LogLine], sources: Callable[[], Sequence[LogSource]]) -> Column[LogLine]:
    """Returns the FROM column, which labels each log line with `NODE/SERVICE`, in one colour per log.

    Prefixes such as `unit:` are removed from service names.
    """

    def source_label(line: LogLine) -> str:
        return "/".join(filter(None, (line.source.node, _without_kind(line.source.daemon))))

    def cell(line: LogLine, context: CellContext, cells: int) -> Line:
        followed = sources()
        index = followed.index(line.source) if line.source in followed else 0
        text = source_label(line)
        if width(text) > cells:
            text = elide(text.removeprefix(f"{line.source.mesh}."), cells, context.glyphs.ellipsis)
        return [(text, SOURCE_ROLES[index % len(SOURCE_ROLES)])]

    return replace(
        column,
        cell=cell,
        ideal=lambda line, context: width(source_label(line)),
        widths=(14, 20, 40),
        grows=(1, 4),
    )


def lines_shown(total: int, shown: int, has_older: bool, numbers: tuple[int, int] | None) -> str:
    """Returns a label such as `12 of 200 lines` for a filtered log, or `200 lines, 301 to 500`.

    `numbers` are the line numbers of the first and the last loaded line.
    """
    if total != shown:
        return f"{shown} of the newest {total} lines" if has_older else f"{shown} of {total} lines"
    count = counted(total, "line")
    if numbers:
        return f"{count}, {numbers[0]} to {numbers[1]}"
    return f"{count}, the newest" if has_older else count


def older_lines_unsearched(key_of: Callable[[str], str]) -> Line:
    """Returns the warning that a filter has searched only the loaded lines of a log, and not the older ones."""
    return [
        ("older lines aren't searched: ", "warn"),
        (key_of("up"), "key"),
        (" at the top finds more, ", "soft"),
        (key_of("search_all"), "key"),
        (" searches all", "soft"),
    ]


def no_log_selected(key_of: Callable[[str], str]) -> list[Line]:
    """Returns the placeholder for an empty Logs view, which explains how to open a log."""
    return [
        [("no log selected", "text")],
        [(key_of("log"), "key"), (" in Services or Fleet opens the log of the selected row", "soft")],
        [
            (key_of("mark"), "key"),
            (" marks several rows, and ", "soft"),
            (key_of("log"), "key"),
            (" merges their logs", "soft"),
        ],
    ]


def no_line_matches(locator: Locator, older_key: str) -> list[Line]:
    """Returns the message that is shown when the filter hides all log lines.

    `older_key` is the keyboard key that loads older lines, or empty if there are none.
    """
    lines: list[Line] = [
        [("no line matches ", "text"), (locator.filter_text(), "name")],
        [("Esc", "key"), (" clears the filter", "soft")],
    ]
    if older_key:
        lines.append([(older_key, "key"), (" looks for older lines", "soft")])
    return lines
