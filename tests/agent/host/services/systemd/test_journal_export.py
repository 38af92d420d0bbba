"""The parser of journalctl's export format."""

import random

import pytest

from agent.host.services.systemd import journal_export
from agent.host.services.systemd.journal_export import ExportParser
from tests.agent.host.services.systemd.exported import exported

LIMIT = 200
PIECES = (b"a", b"=", b" ", b"\n", b"\n\n", b"\r", b"\xff", b"\0", b"\n\nMESSAGE=forged\n\n", b"x" * 70)


def test_entries_are_the_same_however_they_are_split_and_long_ones_are_not_held(
    rng: random.Random, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(journal_export, "ENTRY_MAX_BYTES", LIMIT)

    def value() -> bytes:
        return b"".join(rng.choices(PIECES, k=rng.randrange(4))) * rng.choice([1, 1, 1, 10])

    entries = [{name: value() for name in ("__CURSOR", "MESSAGE", "UNIT")} for _ in range(500)]
    stream = b"".join(map(exported, entries))
    parser = ExportParser()
    parsed = []
    while stream:
        size = rng.choice([1, 3, 50, 1000])
        parsed += parser.feed(stream[:size])
        stream = stream[size:]
        assert len(parser._unparsed) <= LIMIT
    assert parsed == [
        {name: value.decode(errors="backslashreplace") for name, value in entry.items()}
        if len(exported(entry)) - 1 <= LIMIT
        else None
        for entry in entries
    ]
