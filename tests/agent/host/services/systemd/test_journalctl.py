"""Journal of a unit, read through journalctl. Its stand-in here prints what the real one does for a few messages."""

import asyncio
import sys
from pathlib import Path
from typing import Any

import pytest

from agent.host.log_query import LogQuery, next_position
from agent.host.services.service import unit_reason
from agent.host.services.systemd import journalctl
from agent.host.services.systemd.journalctl import (
    TOO_LONG,
    JournalLine,
    failure_line,
    may_read_journal,
    read_journal,
    with_message,
)
from discovery.errors import Refused

STAND_IN = """#!{python}
for text in ("short", "x" * 5000, "y" * {longest}, "last"):
    print(f"__REALTIME_TIMESTAMP=1000\\nMESSAGE={{text}}\\n")
"""


async def read(name: str) -> list[Any]:
    return [
        line.line
        async for lines in read_journal(name, LogQuery(10, oldest=True), own=False)
        for line in lines
    ]


@pytest.mark.real_time
def test_long_messages_are_whole_and_one_beyond_the_limit_is_marked(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    program = tmp_path / "journalctl"
    program.write_text(STAND_IN.format(python=sys.executable, longest=3 << 20))
    program.chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    assert asyncio.run(read("web.service")) == ["short", "x" * 5000, TOO_LONG, "last"]


@pytest.mark.parametrize(
    ("files", "readable", "own", "may_read"),
    [
        ([], "", False, True),  # journalctl itself says that there is none
        (["system"], "", False, False),
        (["system"], "system", False, True),
        (["system", "user"], "user", False, False),
        (["system", "user"], "user", True, True),
        (["system"], "", True, False),  # without storage on disk, all entries are in the system's journal
    ],
)
def test_closed_journal_is_noticed(
    files: list[str],
    readable: str,
    own: bool,
    may_read: bool,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    names = {"system": "system.journal", "user": "user-1000.journal"}
    for name in files:
        (tmp_path / "machine").mkdir(exist_ok=True)
        (tmp_path / "machine" / names[name]).touch()
    monkeypatch.setattr("os.getuid", lambda: 1000)
    monkeypatch.setattr("os.access", lambda path, mode: readable != "" and Path(path).name == names[readable])
    monkeypatch.setattr(journalctl, "JOURNAL_FOLDERS", (tmp_path,))
    assert asyncio.run(may_read_journal(own=own)) is may_read


@pytest.mark.real_time
def test_host_without_a_journal_says_so(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    program = tmp_path / "journalctl"
    program.write_text("#!/bin/sh\n")
    program.chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr(journalctl, "JOURNAL_FOLDERS", (tmp_path,))
    with pytest.raises(Refused, match="its host keeps no journal; set Storage=persistent"):
        asyncio.run(read("web.service"))
    (tmp_path / "machine").mkdir()
    (tmp_path / "machine/system.journal").touch()
    assert asyncio.run(read("web.service")) == []


JOURNAL = """#!{python}
import sys
options = dict(word.lstrip("-").partition("=")[::2] for word in sys.argv[1:])
rows = [(1000 * at, f"line {{at}}\\nmore of {{at}}") for at in range(100)]
cursor = options.get("cursor")
if "reverse" in options:
    assert "lines" not in options, "before systemd 245 that leaves out the newest lines"
    rows = [row for row in rows if cursor is None or row[0] <= int(cursor)][::-1]
else:
    rows = [row for row in rows if cursor is None or row[0] >= int(cursor)]
with open({log!r}, "a") as log:
    for at, text in rows[: int(options.get("lines", 1000))]:
        length = len(text).to_bytes(8, "little").decode()
        print(f"__CURSOR={{at}}\\n__REALTIME_TIMESTAMP={{at * 1000}}\\nMESSAGE\\n{{length}}{{text}}\\n", flush=True)
        log.write("x")
"""


@pytest.mark.real_time
def test_page_of_a_journal_is_read_from_its_place_and_no_further(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each message has two lines. Pages of three lines therefore begin and end within one."""
    program, printed = tmp_path / "journalctl", tmp_path / "printed"
    program.write_text(JOURNAL.format(python=sys.executable, log=str(printed)))
    program.chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))

    async def page(query: LogQuery) -> list[JournalLine]:
        return [line async for lines in read_journal("web.service", query, own=False) for line in lines]

    async def main() -> None:
        every = await page(LogQuery(None, from_line=0))
        assert len(every) == 200 and len({line.number for line in every}) == 200
        printed.unlink()
        for step in (1, -1):
            place, passed = every[100].number, []
            for _ in range(8):
                if step > 0:
                    lines = await page(LogQuery(3, from_line=place, oldest=True))
                    place = next_position(lines[-1].number)
                    passed += lines
                else:
                    lines = await page(LogQuery(3, from_line=0, to_line=place))
                    place = lines[0].number
                    passed = lines + passed
            assert passed == (every[100:124] if step > 0 else every[76:100])
            assert step < 0 or len(printed.read_text()) <= 8 * 4
        newest = await page(LogQuery(3))
        assert [line.line for line in newest] == ["more of 98", "line 99", "more of 99"]

    asyncio.run(main())


def test_log_that_may_not_be_read_is_refused_with_what_helps(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(journalctl, "may_read_journal", lambda own: asyncio.sleep(0, False))
    with pytest.raises(Refused, match="may not read the journal; run `usermod -aG systemd-journal ") as why:
        asyncio.run(read("web.service"))
    assert why.value.code == "not_permitted"


def test_reason_has_no_line_that_is_there_by_chance_and_no_words_that_hide_the_error() -> None:
    assert with_message("killed by SIGSEGV", "served 200 OK") == "killed by SIGSEGV"
    assert with_message("killed by SIGABRT", "fatal: bad state") == "killed by SIGABRT: fatal: bad state"
    assert with_message(unit_reason("exit-code", 0, 1), "bind() failed") == "bind() failed"
    said = "Failed to load environment files: No such file or directory"
    lines = [f"x.service: {said}", "x.service: Failed with result 'resources'.", "Failed to start x.service."]
    assert (
        failure_line([JournalLine(at_ms=1, line=line, by="systemd", number=None) for line in lines]) == said
    )


@pytest.mark.real_time
def test_host_journal_covers_all_lines_and_names_each_program(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    program = tmp_path / "journalctl"
    program.write_text("""#!/bin/sh\nprintf 'SYSLOG_IDENTIFIER=cron\\nMESSAGE=%s\\n\\n' "$*"\n""")
    program.chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr(journalctl, "JOURNAL_FOLDERS", (tmp_path,))

    async def read_all() -> list[str]:
        return [item["line"] async for item in journalctl.read_host_journal(LogQuery(10))]

    (line,) = asyncio.run(read_all())
    assert line.startswith("cron: ") and "--unit" not in line
