"""Text of log lines."""

from __future__ import annotations

from agent.views.logs import LINE_LIMIT, LogSource, item_text

DAEMON = LogSource("", "", daemon="web")


def test_long_line_ends_with_a_mark_unless_it_may_be_whole() -> None:
    line = "x" * (LINE_LIMIT + 1)
    assert item_text(DAEMON, {"line": line}) == "x" * LINE_LIMIT + "…"
    assert item_text(DAEMON, {"line": line}, len(line)) == line
    assert item_text(DAEMON, {"line": "x" * LINE_LIMIT}) == "x" * LINE_LIMIT
