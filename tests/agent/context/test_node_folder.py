"""Tests of what a node's folder hands over to its next process."""

import base64
import os
import signal
import subprocess
from pathlib import Path

import msgspec
import psutil
import pytest

from agent.context.node_folder import NodeFolder
from agent.protocol.settings.config import load
from agent.system.home import Home, RunEntry
from agent.system.runtime.event_log import KEYS
from discovery.errors import LocalError
from discovery.identity import id_text


def opened(home: Home) -> NodeFolder:
    return NodeFolder(load({"mesh": "lab", "name": "web-1"}, home.config, {}), home)


def closed(folder: NodeFolder) -> None:
    folder.journal.close()
    folder._lock.close()


def test_process_after_a_crash_knows_the_states_before_it(tmp_path: Path) -> None:
    home = Home.open(tmp_path)
    folder = opened(home)
    assert folder.load_events() == []
    change = {"from": "alive", "to": "degraded", "reason": "cpu", "by": None, "op_id": None}
    folder.journal.append("node.state_changed", change, at_ms=1_000)
    for minute in range(500):
        folder.journal.append("node.vitals", {"cpu": 0.5}, at_ms=2_000 + minute)
    closed(folder)
    folder = opened(home)
    about = {"node": "web-1", "id": id_text(folder.identity.id), "mesh": "lab"}
    expected = {**dict.fromkeys(KEYS), **change, **about, "at_ms": 1_000, "kind": "node.state_changed"}
    assert folder.load_events() == [expected]
    closed(folder)


@pytest.mark.real_time
def test_second_process_is_refused_and_says_if_the_first_one_hangs(tmp_path: Path) -> None:
    home = Home.open(tmp_path)
    folder = opened(home)
    with pytest.raises(LocalError, match="already running; start this one with another --name"):
        opened(home)
    with subprocess.Popen(["sleep", "60"]) as hung:
        started = psutil.Process(hung.pid).create_time()
        os.kill(hung.pid, signal.SIGSTOP)
        os.waitid(os.P_PID, hung.pid, os.WSTOPPED)
        entry = RunEntry(
            hung.pid,
            started,
            "1" * 16,
            base64.b64encode(folder.identity.pub).decode(),
            "web-1",
            "lab",
            "compute",
            "127.0.0.1:1",
        )
        home.run.mkdir(parents=True, exist_ok=True)
        home.run_file("lab", "web-1").write_bytes(msgspec.json.encode(entry))
        try:
            with pytest.raises(
                LocalError,
                match=f"its process {hung.pid} is running but doesn't respond; .*qd spawn --mesh lab --name web-1",
            ):
                opened(home)
        finally:
            hung.kill()
    closed(folder)
