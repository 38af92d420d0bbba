"""Text of log lines."""

from agent.views.events.logs import (
    LINE_LIMIT,
    LogBuffer,
    LogSource,
    item_text,
    selected_sources,
    sources_locator,
)

DAEMON = LogSource("", "", daemon="web")


def test_long_line_ends_with_a_mark_unless_it_may_be_whole() -> None:
    line = "x" * (LINE_LIMIT + 1)
    assert item_text(DAEMON, {"line": line}) == "x" * LINE_LIMIT + "…"
    assert item_text(DAEMON, {"line": line}, len(line)) == line
    assert item_text(DAEMON, {"line": "x" * LINE_LIMIT}) == "x" * LINE_LIMIT


def test_file_is_a_source_and_its_lines_know_it() -> None:
    assert selected_sources(sources_locator(["web-1:/var/log/x.log"])) == ["web-1//var/log/x.log"]
    buffer = LogBuffer()
    text = "[Tue Jan 05 18:45:54.937637 2027] [core:error] AH00099"
    buffer.add(
        LogSource("1", "web-1", daemon="/var/log/x.log"), {"at_ms": 1, "line": text, "file": "/var/log/x.log"}
    )
    (line,) = buffer.lines
    assert (line.source.name, line.file, line.level) == ("web-1:/var/log/x.log", "/var/log/x.log", "error")
