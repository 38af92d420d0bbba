"""The promised keys of `qd`'s JSON answers, and the fleet that the tests `test_cli_*` share.

The fleet starts once per file. A test that ends or changes a node starts one of its own in it (`start_extra_node`).
"""

import json
import os
import pty
import re
import select
import subprocess
from collections.abc import Iterator
from typing import Any

import pytest

from tests.fleet.harness import BIN, Agent, Fleet
from tests.waiting import wait_until

LINE = re.compile(r"qd: [^:]+: .+; .+\n")
STATES = ("joining", "alive", "degraded", "updating", "draining", "leaving", "dead")


def typed_keys(names: str, kind: Any) -> dict[str, Any]:
    """Returns a dict with these keys, all with the same type as value."""
    return dict.fromkeys(names.split(), kind)


ROW = (
    typed_keys("id name mesh kind state source addr build maintenance", str)
    | typed_keys("since_ms last_seen_ms wire", int)
    | typed_keys("cpu mem disk", float | None)
    | typed_keys("rtt_ms", int | float | None)
    | typed_keys("maintenance_until_ms failures", int | None)
    | typed_keys("fresh cordoned", bool)
    | typed_keys("daemons tags", dict)
    | typed_keys("evidence", dict | None)
)
EVENT = typed_keys("at_ms", int) | typed_keys("kind", str) | typed_keys("by", object)
EVENT |= typed_keys("node id mesh from to source reason op_id", str | None)
RESULT = typed_keys("op_id target op result state route", str | None) | typed_keys(
    "took_ms", int | float | None
)
RESULT |= typed_keys("reason", str | None) | typed_keys("skew_ms", int | None)
PAGE = (
    typed_keys("node local_maintenance stats", dict)
    | typed_keys("answered_by", str)
    | typed_keys("age_ms", int)
)
PAGE |= typed_keys("daemons replicas peers avoid_list recently_emitted recent_failures", list)
MESH = (
    typed_keys("mesh", str)
    | typed_keys("publisher nodes", dict)
    | typed_keys("expired home", bool)
    | typed_keys("age_ms", int)
)
MESH |= typed_keys("epoch version expires_in_ms", int | None) | typed_keys("cpu mem", float | None)


def assert_keys(document: dict[str, Any], shape: dict[str, Any]) -> None:
    """Checks that every promised key is there, with a value of its type."""
    assert not shape.keys() - document.keys(), document
    for key, kind in shape.items():
        assert isinstance(document[key], kind), (key, document[key])


def assert_one_line_error(done: subprocess.CompletedProcess[str], status: int) -> str:
    """Checks the status, an empty stdout and one line on stderr: `qd: <what>: <why>; <what to do>`. Returns that
    line."""
    assert (done.returncode, done.stdout) == (status, ""), (done.returncode, done.stdout, done.stderr)
    assert LINE.fullmatch(done.stderr), done.stderr
    return done.stderr


@pytest.fixture(scope="module")
def fleet(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Fleet]:
    """Returns a fleet with mDNS off. alpha: gate (gateway), bee-1, bee-2 (compute); gamma: dee (broker)."""
    with Fleet(tmp_path_factory.mktemp("interface") / "home", QD_NO_MDNS="1", QD_BIND="127.0.0.1") as fleet:
        fleet.init("alpha")
        fleet.init("gamma")
        started = [
            fleet.agent("gate", "--suspicion-ms", "6000", kind="gateway").start(),
            fleet.agent("bee-1", "--suspicion-ms", "6000").start(),
            fleet.agent("bee-2", "--suspicion-ms", "6000").start(),
        ]
        dee = fleet.agent("dee", mesh="gamma", kind="broker").start()
        fleet.converged(started)
        dee.wait("node.ready")
        yield fleet


def start_extra_node(fleet: Fleet, name: str, *flags: str, **env: str) -> Agent:
    """Starts one more node of alpha, for a test that changes or ends it. Waits until all others have met it."""
    agent = fleet.agent(name, *flags)
    agent.env |= env
    agent.start()
    for other in ("gate", "bee-1", "bee-2"):
        fleet.agents[other].wait("node.joined", node=name)
    agent.wait("node.state_changed", to="alive")
    return agent


def run_op(fleet: Fleet, *words: str, status: int = 0, **more: Any) -> dict[str, Any]:
    """Runs a command that sends one op, and returns its result."""
    done = fleet.qd(*words, "--json", **more)
    assert done.returncode == status, (done.stdout, done.stderr)
    (result,) = json.loads(done.stdout)
    assert_keys(result, RESULT)
    assert list(result)[: len(RESULT)] == list(RESULT)
    return result


class QdTerminal:
    """Runs `qd` on a pseudo-terminal."""

    def __init__(self, fleet: Fleet, *words: str, **env: str) -> None:
        self.text = ""
        self.pid, self._fd = pty.fork()
        if not self.pid:
            words = (words[0], "--home", str(fleet.home), *words[1:])
            os.execve(BIN / "qd", ["qd", *words], {**fleet.env, "TERM": "xterm-256color", **env})

    def until(self, text: str) -> None:
        wait_until(lambda: self._read() or text in self.text, lambda: f"{text!r} in {self.text!r}")

    def type(self, text: str) -> None:
        os.write(self._fd, text.encode())

    def status(self) -> int:
        ended = wait_until(lambda: self._read() or self._ended(), lambda: f"the end of it: {self.text!r}")
        os.close(self._fd)
        return os.waitstatus_to_exitcode(ended[1])

    def _ended(self) -> tuple[int, int] | None:
        pid, status = os.waitpid(self.pid, os.WNOHANG)
        return (pid, status) if pid else None

    def _read(self) -> None:
        while select.select([self._fd], [], [], 0)[0]:
            try:
                data = os.read(self._fd, 65536)
            except OSError:
                return
            if not data:
                return
            self.text += data.decode("utf-8", "replace")
