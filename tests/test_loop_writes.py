"""The guard against writes on the event loop sees each kind of write, and ignores reads and other threads."""

import subprocess
import sys
from pathlib import Path

from tests.fleet.harness import ROOT
from tests.fleet.loop_writes import PREFIX

AGENT = """
import asyncio, os, sqlite3, sys
from pathlib import Path
from types import ModuleType
from tests.fleet import loop_writes

node = sys.modules["agent.node"] = ModuleType("agent.node")
node.node = node
node.launch = node.say_goodbye = asyncio.sleep
loop_writes.install()
file = Path(sys.argv[1], "file")
descriptor = os.open(file, os.O_WRONLY | os.O_CREAT)
db = sqlite3.connect(file.with_name("db"), isolation_level=None)

async def run():
    file.write_text("before the start")
    await node.launch(0)
    await asyncio.to_thread(file.write_text, "in a thread")
    file.read_text()
    db.execute("SELECT 1")
    file.write_text("on the loop")
    os.write(descriptor, b"more")
    os.fsync(descriptor)
    file.unlink()
    db.execute("CREATE TABLE toys (name)")

asyncio.run(run())
"""


def test_guard_reports_each_write_on_the_loop_and_nothing_else(tmp_path: Path) -> None:
    done = subprocess.run(
        [sys.executable, "-c", AGENT, tmp_path], cwd=ROOT, capture_output=True, text=True, check=True
    )
    actions = [line.removeprefix(PREFIX).split()[0] for line in done.stderr.splitlines()]
    assert actions == ["open", "write", "fsync", "os.remove", "SQLite"]
