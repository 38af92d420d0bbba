"""Search in the journal of a host. The stand-in for journalctl prints entries as the real one does."""

import asyncio
import sys
from pathlib import Path
from typing import Any

import pytest

from agent.host.services.systemd.journal_search import search_journal

pytestmark = pytest.mark.real_time

STAND_IN = """#!{python}
import sys
wanted = next(word.removeprefix("--grep=") for word in sys.argv if word.startswith("--grep="))
assert wanted == "a\\\\.b" and "--reverse" in sys.argv and "--since=@12" in sys.argv, sys.argv
for number, more in enumerate((
    {{"_SYSTEMD_UNIT": "nginx.service"}},
    {{"_SYSTEMD_UNIT": "init.scope", "UNIT": "db.service"}},
    {{"_SYSTEMD_UNIT": "user@1000.service", "_SYSTEMD_USER_UNIT": "own.service"}},
    {{"_SYSTEMD_UNIT": "session-4.scope"}},
    {{"_SYSTEMD_UNIT": "podman.service", "CONTAINER_NAME": "web"}},
)):
    for name, value in {{"__REALTIME_TIMESTAMP": f"{{9 - number}}000", "MESSAGE": "one a.b", **more}}.items():
        print(f"{{name}}={{value}}")
    print()
"""


async def search() -> list[Any]:
    return [(line.at_ms, unit, line.line) async for unit, line in search_journal("a.b", 12_345)]


def test_lines_of_services_are_found_by_their_service(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PATH", str(tmp_path))
    assert asyncio.run(search()) == []  # there is no journalctl
    program = tmp_path / "journalctl"
    program.write_text(STAND_IN.format(python=sys.executable))
    program.chmod(0o755)
    assert asyncio.run(search()) == [
        (9, "nginx.service", "one a.b"), (8, "db.service", "one a.b"), (7, "own.service", "one a.b"),
    ]  # fmt: skip
