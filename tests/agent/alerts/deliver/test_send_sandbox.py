"""Tests the sandbox in which a read-only host runs Apprise."""

import os
import subprocess
import sys

PROGRAM = """
import os, socket, subprocess, tempfile
from agent.alerts.deliver.send_sandbox import confine_sender

confine_sender()
for name, action in {
    "read": lambda: open("file").read(),
    "temporary": lambda: tempfile.NamedTemporaryFile().close(),
    "network": lambda: socket.socket().bind(("127.0.0.1", 0)),
    "write": lambda: open("file", "w"),
    "replace": lambda: os.replace(tempfile.mkstemp()[1], "file"),
    "remove": lambda: os.remove("file"),
    "program": lambda: subprocess.run(["true"]),
    "socket": lambda: socket.socket(socket.AF_UNIX).connect("socket"),
}.items():
    try:
        action()
        print(name)
    except PermissionError:
        pass
"""


def test_sender_uses_only_the_network_and_temporary_files(tmp_path):
    (tmp_path / "file").write_text("unchanged")
    (tmp_path / "tmp").mkdir()
    env = {**os.environ, "TMPDIR": str(tmp_path / "tmp")}
    done = subprocess.run(
        [sys.executable, "-c", PROGRAM], cwd=tmp_path, env=env, capture_output=True, text=True
    )
    assert (done.stdout.split(), done.stderr) == (["read", "temporary", "network"], "")
    assert (tmp_path / "file").read_text() == "unchanged"
