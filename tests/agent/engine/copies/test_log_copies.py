"""Log lines as they are copied to other nodes."""

from __future__ import annotations

import random

from agent.daemons.daemon_log import LogLine
from agent.engine.copies.log_copies import decode_lines, encode_lines


def test_encoded_lines_come_back_with_their_times() -> None:
    lines = [LogLine(None, "before any time"), LogLine(5, ""), LogLine(6, "a b  c"), LogLine(7, "ä … 漢")]
    assert list(decode_lines(encode_lines(lines, 1000))) == lines


def test_lines_beyond_the_limit_leave_out_the_oldest_and_say_so() -> None:
    chance = random.Random(3)
    for _ in range(200):
        lines = [LogLine(at, "x" * chance.randrange(40)) for at in range(1, chance.randrange(2, 60))]
        limit = chance.randrange(1, 1500)
        found = list(decode_lines(encode_lines(lines, limit)))
        if found == lines:
            continue
        kept = found[1:]
        assert kept == lines[len(lines) - len(kept) :]
        assert found[0].line == f"… {len(lines) - len(kept):,} lines were not copied"
        assert len(encode_lines(kept, 10_000)) <= limit
