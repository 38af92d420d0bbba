"""Jobs report to real agents by URL."""

import contextlib
import os
import signal
import socket
import subprocess
import time
import urllib.error
import urllib.request
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from agent.checks.ping_inbox import LONG_WAIT_MS
from agent.protocol.lists.checks import CHECKS
from tests.fleet.alert_receiver import AlertReceiver
from tests.fleet.harness import BIN, Agent, Fleet
from tests.free_port import free_port
from tests.needs import needs
from tests.waiting import wait_until

pytestmark = pytest.mark.fleet

NAS, SYNC = "5b1c7e0a-93d4-4f6e-8a21-0c9d7f3e6b42", "Zk3pQ9x_L2"
SPEC = """
[[check]]
name = "nas"
heartbeat = "1d"
token = "nas-ping"

[[check]]
name = "sync"
heartbeat = "1d"
good = [24]
token = "sync-ping"
"""


@dataclass
class Site:
    fleet: Fleet
    ports: dict[str, int]

    def __getitem__(self, node: str) -> Agent:
        return self.fleet.agents[node]

    def url(self, node: str, path: str) -> str:
        return f"http://127.0.0.1:{self.ports[node]}{path}"

    def request(
        self, node: str, path: str, body: bytes | None = None, method: str | None = None
    ) -> tuple[int, bytes]:
        try:
            with urllib.request.urlopen(
                urllib.request.Request(self.url(node, path), body, method=method), timeout=60
            ) as answer:
                return answer.status, answer.read()
        except urllib.error.HTTPError as answer:
            with answer:
                return answer.code, answer.read()
        except urllib.error.URLError:
            return 0, b""

    def wait(self, name: str, state: str, via: str = "b") -> dict[str, Any]:
        def rows() -> list[dict[str, Any]]:
            found = self.fleet.ask(self[via], lambda client: client.fetch(CHECKS)).wire_form().rows
            return [row for row in found if (row["name"], row["state"]) == (name, state)]

        return wait_until(rows, f"{name} is {state}")[0]

    def set_secret(self, name: str, value: str) -> None:
        words = [str(BIN / "qd"), "secrets", "set", name, "--home", str(self.fleet.home)]
        subprocess.run(words, input=f"{value}\n".encode(), env=self.fleet.env, check=True, timeout=60)

    def wait_for_status(self, node: str, path: str, status: int) -> None:
        wait_until(lambda: self.request(node, path)[0] == status, f"{node} answers {status}")


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    folder = tmp_path_factory.mktemp("pings")
    with Fleet(folder / "home") as fleet:
        fleet.init()
        made = Site(fleet, {name: free_port() for name in ("a", "b", "limited")})
        for name, port in made.ports.items():
            fleet.agent(
                name, "--metrics", str(port), *["--max-role", "operate"] * (name == "limited")
            ).start()
        fleet.converged(list(fleet.agents.values()))
        made.wait_for_status("a", f"/ping/{NAS}", 404)
        (folder / "spec.toml").write_text(SPEC)
        made.set_secret("nas-ping", NAS)
        assert fleet.qd("apply", str(folder / "spec.toml"), "--yes").returncode == 0
        made.wait_for_status("a", f"/ping/{SYNC}", 503)
        made.set_secret("sync-ping", SYNC)
        for node in "ab":
            made.wait_for_status(node, f"/ping/{SYNC}/log", 200)
        yield made


def test_start_and_log_change_no_state_and_any_host_takes_the_end(site: Site) -> None:
    assert site.request("a", f"/ping/{NAS}/start/?rid=1") == (200, b"OK")
    assert site.request("a", f"/ping/{NAS}/log", b"half way") == (200, b"OK")
    assert site.request("a", f"/api/push/{NAS}?status=up&msg=start") == (200, b'{"ok":true}')
    wait_until(lambda: "has not ended" in site.wait("nas", "pending")["reason"], "the start is known")
    assert (
        site.request("b", f"/ping/{NAS}/fail", b"early\n" * 100_000 + f"no space for {NAS}".encode())[0]
        == 200
    )
    row = site.wait("nas", "down", via="a")
    assert row["reason"].endswith("the job reported a failure: no space for •••")
    assert len(row["last_lines"]) == 20 and row["results"][0]["took_ms"] is not None
    assert site.request("a", f"/ping/{NAS}", method="HEAD") == (200, b"")
    site.wait("nas", "up")
    site.wait("sync", "pending")


def test_good_counts_only_for_an_exit_status(site: Site) -> None:
    for path, state in [("/0", "down"), ("/24", "up"), ("/fail", "down"), ("", "up")]:
        assert site.request("a", f"/ping/{SYNC}{path}")[0] == 200
        site.wait("sync", state)


@needs("curl")
def test_curl_reports_a_long_output_in_chunks(site: Site) -> None:
    words = ["curl", "-fsS", "--noproxy", "*", "-X", "POST", "-T", "-", site.url("a", f"/ping/{NAS}/3")]
    subprocess.run(words, input=b"x\n" * 2_000_000 + b"the end\n", check=True, timeout=60)
    assert site.wait("nas", "down")["reason"].endswith("exit status 3: the end")


def test_report_that_was_answered_outlasts_a_kill_before_any_other_host_has_it(site: Site) -> None:
    site.request("a", f"/ping/{NAS}")
    site.wait("nas", "up")
    for node in ("b", "limited"):
        site[node].signal(signal.SIGKILL)
        site[node].wait_exit()
    assert site.request("a", f"/api/push/{NAS}?status=down&msg=disk+gone")[0] == 200
    site["a"].signal(signal.SIGKILL)
    site["a"].wait_exit()
    for node in site.ports:
        site[node].start()
    assert wait_until(lambda: site.request("a", f"/ping/{NAS}/log")[0], "an answer") == 200
    assert site.wait("nas", "down")["reason"].endswith("disk gone")


def test_success_that_waited_at_a_frozen_agent_ends_no_later_failure(site: Site) -> None:
    site.request("b", f"/ping/{NAS}")
    site.wait("nas", "up")
    site["a"].signal(signal.SIGSTOP)
    try:
        with socket.create_connection(("127.0.0.1", site.ports["a"]), timeout=60) as waiting:
            waiting.sendall(f"GET /ping/{NAS} HTTP/1.0\r\n\r\n".encode())
            time.sleep(2 * LONG_WAIT_MS / 1000)
            assert site.request("b", f"/ping/{NAS}/fail", b"the later one")[0] == 200
            site["a"].signal(signal.SIGCONT)
            assert waiting.recv(12) == b"HTTP/1.1 200"
    finally:
        site["a"].signal(signal.SIGCONT)
    site.request("a", f"/ping/{SYNC}/fail", b"behind it")  # its reports reach the aggregators in their order
    wait_until(lambda: site.wait("sync", "down")["reason"].endswith("behind it"), "the aggregators have both")
    assert site.wait("nas", "down")["reason"].endswith("the later one")


def test_report_that_the_disk_refuses_gets_503(site: Site) -> None:
    obstacle = site.fleet.home / "state/alpha/a/checks/.recent.tmp"
    wait_until(lambda: not obstacle.exists(), "no write is under way")
    obstacle.mkdir()
    try:
        assert site.request("a", f"/ping/{NAS}") == (503, b"this host can't write the report to its disk\n")
    finally:
        obstacle.rmdir()
    assert site.request("a", f"/ping/{NAS}")[0] == 200


def test_other_requests_are_refused(site: Site) -> None:
    site.wait_for_status("limited", f"/ping/{NAS}", 503)
    site.wait_for_status("a", "/ping/nas-ping", 404)
    assert site.request("a", "/api/push/0123456789") == (404, b'{"ok":false,"msg":"unknown token"}')
    assert site.request("a", f"/ping/{NAS}/256")[0] == 404
    assert site.request("a", f"/ping/{NAS}", method="DELETE")[0] == 405


def test_wrong_tokens_are_limited_and_right_ones_among_them_are_all_taken(site: Site) -> None:
    paths = [f"/ping/{NAS}" if n % 4 == 0 else f"/ping/wrong-token-{n}" for n in range(400)]
    with ThreadPoolExecutor(32) as pool:
        statuses = [status for status, _ in pool.map(lambda path: site.request("b", path), paths)]
    assert set(statuses[::4]) == {200} and set(statuses) == {200, 404, 429}


def test_token_is_in_no_page_list_or_file(site: Site) -> None:
    texts = [site.request("a", path)[1] for path in ("/", "/metrics", "/fleet")]
    texts += [site.fleet.qd(each, "--json").stdout.encode() for each in ("checks", "events", "audit")]
    texts += [str(site[node].lines).encode() for node in site.ports]
    files = (Path(folder, name) for folder, _, names in os.walk(site.fleet.home) for name in names)
    for file in filter(Path.is_file, files):
        with contextlib.suppress(FileNotFoundError):  # an agent has renamed its temporary file
            texts.append(file.read_bytes())
    assert b'check="nas"' in texts[2] and not any(NAS.encode() in text for text in texts)


@pytest.mark.parametrize(("value", "reason"), [("short", "is not 10 to 64"), (NAS, "has the same token")])
def test_replaced_token_is_refused_and_an_unusable_one_is_named(site: Site, value: str, reason: str) -> None:
    site.set_secret("sync-ping", value)
    wait_until(lambda: reason in site.fleet.qd("unwatched", "--json").stdout, "the reason is listed")
    for token in (SYNC, value):
        site.wait_for_status("a", f"/ping/{token}", 404)


def test_failure_followed_at_once_by_a_success_is_notified(site: Site) -> None:
    site.set_secret("sync-ping", SYNC)  # Another test may have left both heartbeats with one token.
    site.wait_for_status("a", f"/ping/{NAS}", 200)
    site.wait("nas", "up")
    with AlertReceiver() as receiver:
        assert site.fleet.qd("contacts", "add", "phone", receiver.url).returncode == 0
        site.request("a", f"/ping/{NAS}/fail", b"no repository")
        site.request("a", f"/ping/{NAS}")
        receiver.wait("no repository")
        receiver.wait("nas", "over")
        assert site.fleet.qd("contacts", "remove", "phone").returncode == 0
