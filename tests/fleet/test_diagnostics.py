"""A real agent's bugs leave a stack trace and a failure row, expected errors leave neither, and no secret is logged."""

import base64
import contextlib
import json
import re
import resource
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import pytest

from agent.protocol import redaction
from agent.protocol.lists.failures import FAILURES
from agent.protocol.rights import HOME, RIGHTS
from discovery.errors import QuarterdeckError
from tests.fleet.harness import BIN, Agent, Fleet
from tests.raw_rpc import raw
from tests.waiting import wait_until
from tui.client.client import Client

pytestmark = pytest.mark.fleet

MARK = "m4rked"
SECRET = f"{MARK}-value"
BUGGY_AGENT = f"""
import asyncio, logging, threading
from agent.cli import main
from agent.rpc.history import load_history

def fail():
    raise KeyError("planted {SECRET}")

def read_loads(*_):
    threading.Thread(target=fail).start()
    loop.call_soon_threadsafe(fail)
    logging.getLogger("library").error("{MARK} by a library")
    try:
        fail()
    except KeyError:
        logging.getLogger("agent.example").exception("example failed")
    fail()

async def run(node):
    global loop
    loop = asyncio.get_running_loop()
    return await real_run(node)

from agent.node.node import Node
real_run = Node.run
Node.run = run
load_history.read_loads = read_loads
main()
"""
"""An agent in which `qd history` triggers bugs in its handler, a thread, a callback and a `try` block."""

UNHEALTHY_DAEMON = """
import os, socket, time
address = os.environ["NOTIFY_SOCKET"].replace("@", "\\0", 1)
report = "X_QD_HEALTH=unhealthy:rejected " + os.environ["DB"]
while True:
    socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM).sendto(report.encode(), address)
    time.sleep(0.5)
"""


class EchoingReceiver(BaseHTTPRequestHandler):
    """Accepts the first notification. Rejects every other request, quoting its credentials."""

    server: Any

    def do_GET(self) -> None:
        echo = f"{self.headers.get('Authorization', '').rpartition(' ')[2]} is wrong"
        self.send_response(401, echo)
        self.send_header("Content-Length", str(len(echo)))
        self.end_headers()
        self.wfile.write(echo.encode())

    def do_POST(self) -> None:
        self.rfile.read(int(self.headers["Content-Length"]))
        if self.server.is_rejecting:
            self.do_GET()
            return
        self.server.is_rejecting = True
        self.send_response(200)
        self.send_header("Content-Length", "0")
        self.end_headers()

    def log_message(self, *_: Any) -> None:
        """Keeps the test's output clean."""


@pytest.fixture
def receiver_address() -> Iterator[str]:
    with ThreadingHTTPServer(("127.0.0.1", 0), EchoingReceiver) as server:
        server.is_rejecting = False
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield f"127.0.0.1:{server.server_port}"
        server.shutdown()


def start_buggy_agent(fleet: Fleet, *flags: str) -> Agent:
    agent = fleet.agent("a", *flags)
    agent.argv = [sys.executable, "-P", "-c", BUGGY_AGENT, *agent.argv[1:]]
    agent.start().wait("node.ready")
    return agent


def verbose_qd(
    fleet: Fleet, *args: str, stdin: str = "", status: int = 0
) -> subprocess.CompletedProcess[str]:
    argv = [str(BIN / "qd"), "--home", str(fleet.home), "-v", *args]
    done = subprocess.run(argv, input=stdin, env=fleet.env, capture_output=True, text=True, timeout=120)
    assert done.returncode == status, done.stderr
    return done


def test_bugs_leave_stack_traces_and_failure_rows(fleet: Fleet) -> None:
    agent = start_buggy_agent(fleet)
    failed = fleet.qd("history", "a")
    assert failed.returncode != 0
    assert failed.stderr.count("\n") == 1

    def rows() -> dict[str, dict[str, Any]]:
        return {row["target"]: row for row in fleet.qd_json("failures") if row["source"] == "agent"}

    parts = {"method history", "thread", "agent", "agent.example"}
    wait_until(lambda: rows().keys() == parts, lambda: f"a row for each bug: {rows()}")
    for activity in ("method history", "thread", "agent", "example"):
        assert "in fail" in agent.wait("log.error", reason=f"{activity} failed")["stack"][-2]
    assert not agent.of("log.debug")

    row = rows()["method history"]
    assert "planted" in row["reason"]
    (observed,) = FAILURES.for_role([row], "observe")
    assert re.fullmatch(r"KeyError \(at agent\.rpc\.history\.load_history:\d+\)", observed["reason"])
    events = fleet.ask(agent, lambda client: client.events(1000))
    assert "planted" in str(events)
    assert "Traceback" not in str(events)
    assert "planted" not in str([redaction.redact_event(event) for event in events])


def test_agent_that_the_watchdog_aborts_logs_its_stack(fleet: Fleet) -> None:
    (agent,) = fleet.boot("a")
    resource.prlimit(agent.pid, resource.RLIMIT_CORE, (0, 0))
    agent.signal(signal.SIGABRT)
    wait_until(lambda: "agent/node/command.py" in str(agent.lines), "the stack trace")


def test_malformed_requests_and_shutdown_are_no_failures(fleet: Fleet) -> None:
    (agent,) = fleet.boot("a")
    methods = [name for name, right in RIGHTS.items() if HOME in right.logins and name != "self_test"]
    wrong_types = {key: [[]] for key in ("node", "name", "mesh", "limit", "target", "id", "chain", "text")}

    async def send_malformed(client: Client) -> None:
        for method in methods:
            for params in (7, ["x"], wrong_types):
                with contextlib.suppress(QuarterdeckError):
                    await client.ask(raw(method), params)

    fleet.ask(agent, send_malformed)
    agent.stop()
    agent.wait_exit()
    assert [event["stack"][-2:] for event in agent.of("log.error")] == []
    assert not agent.of("node.defect")


def test_debug_logs_hold_no_secret_token_or_contact_url(
    fleet: Fleet, tmp_path: Path, receiver_address: str
) -> None:
    agent = start_buggy_agent(fleet, "--log-level", "debug")
    login = f"ops:{MARK}-pw"
    spec = tmp_path / "spec.toml"
    spec.write_text(f"""
        [[daemon]]
        name = "shop"
        command = {json.dumps([sys.executable, "-c", UNHEALTHY_DAEMON])}
        secrets = {{ DB = "db" }}

        [[check]]
        name = "api"
        url = "http://{receiver_address}/status?k={MARK}-key"
        every = "2s"
        secrets = {{ Authorization = "db" }}

        [[alert]]
        name = "api down"
        when = "checks state:down"
        for = "1s"
        to = ["phone"]
    """)
    invited = verbose_qd(fleet, "invite")
    token = re.findall(r"qd1_\S+", invited.stdout)[0]
    commands = [
        invited,
        verbose_qd(fleet, "secrets", "set", "db", stdin=SECRET),
        verbose_qd(fleet, "contacts", "add", "phone", f"json://{login}@{receiver_address}/{MARK}-path"),
        verbose_qd(fleet, "apply", str(spec), "--yes"),
        verbose_qd(fleet, "run", "a", "--", "printenv", "HOME"),
        verbose_qd(fleet, "history", "a", status=1),
    ]
    agent.wait("node.defect", part="method history")
    agent.wait("alert.firing", 120)
    agent.wait("node.failure", 120, source="alert")
    wait_until(lambda: "rejected •••" in str(agent.events), "the daemon's health in the log")
    assert MARK not in fleet.qd("daemons", "--json").stdout
    agent.stop()
    agent.wait_exit()

    agent_log = "\n".join(agent.lines)
    qd_log = "\n".join(
        line for done in commands for line in done.stderr.splitlines() if re.match(r"\d\d:|    ", line)
    )
    assert len(agent.lines) == len(agent.events), "each line is a JSON object"
    assert re.search(r"served call history, peer \S+ KeyError in [\d.]+ ms", agent_log)
    assert "starting program" in agent_log
    assert "planted •••" in agent_log
    assert "connected to 127.0.0.1" in qd_log
    assert re.search(r"call op, peer \S+ ok in [\d.]+ ms", qd_log)
    for secret in (MARK, token, base64.b64encode(login.encode()).decode()):
        assert [line for line in f"{agent_log}\n{qd_log}".splitlines() if secret in line] == []
