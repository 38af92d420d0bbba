"""Tests that a Matrix contact keeps its login between messages, with real sending processes and a stand-in server."""

import asyncio
import json
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer

import msgspec
import pytest

from agent.alerts.deliver import notifiers
from agent.alerts.deliver.sessions import STORE_PREFIX, STORES_MAX, Sessions
from agent.alerts.records.send_attempt import SendFailure
from agent.alerts.route.receivers import Receiver, ReceiverProblem
from tests.agent.alerts.deliver.test_notifiers import CHAT, attempt
from tests.agent.alerts.virtual_time import virtual_time


class Homeserver(HTTPServer):
    """Drops a message whose token and transaction id it has seen, as Synapse does."""

    def __init__(self):
        super().__init__(("127.0.0.1", 0), Handler)
        self.logins = 0
        self.tokens = set()
        self.messages = {}
        self.send_status = 200

    def respond(self, path, token, sent):
        if path.endswith("/login"):
            self.logins += 1
            self.tokens.add(f"token{self.logins}")
            return 200, {"access_token": f"token{self.logins}", "user_id": "@bot:lab.test", "device_id": "D"}
        if token not in self.tokens:
            return 401, {"errcode": "M_UNKNOWN_TOKEN"}
        if path.endswith("/logout"):
            self.tokens.remove(token)
        elif "/send/" in path:
            if self.send_status != 200:
                return self.send_status, {}
            self.messages.setdefault((token, path), sent["body"].split()[-1])
        return 200, {"room_id": "!ops:lab.test"}

    def send(self, text, query=""):
        """Sends a notification as an agent does. Returns the HTTP status of a failure, or None."""
        url = f"matrix://bot:password@127.0.0.1:{self.server_port}/#ops:lab.test?discovery=no{query}"
        notification = notifiers.Notification("title", text, "failure", {"id": "x"})
        try:
            asyncio.run(notifiers.notify(Receiver("chat", url), notification))
        except ReceiverProblem as error:
            return error.status
        return None


class Handler(BaseHTTPRequestHandler):
    def do_POST(self):
        sent = json.loads(self.rfile.read(int(self.headers.get("Content-Length", 0))) or "{}")
        token = self.headers.get("Authorization", "").removeprefix("Bearer ")
        status, response = self.server.respond(self.path, token, sent)
        body = json.dumps(response).encode()
        self.send_response(status)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    do_GET = do_PUT = do_POST

    def log_message(self, *_):
        """Logs nothing."""


@pytest.fixture
def server(monkeypatch):
    monkeypatch.setattr(notifiers, "_sessions", Sessions())
    with Homeserver() as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        yield server
        server.shutdown()


@pytest.mark.real_time
def test_matrix_logs_in_once_and_again_only_after_its_token_is_revoked(server):
    assert server.send("one") is None
    server.send_status = 429
    assert server.send("two") == 429
    server.send_status = 200
    assert server.send("two") is None
    assert server.logins == 1
    server.tokens.clear()
    assert server.send("three") is None
    assert (server.logins, list(server.messages.values())) == (2, ["one", "two", "three"])


@pytest.mark.real_time
@pytest.mark.parametrize(("status", "query"), [(403, ""), (200, "&store=no")])
def test_session_that_is_not_kept_is_logged_out(server, status, query):
    server.send_status = status
    server.send("one", query)
    assert (server.logins, server.tokens) == (1, set())


def test_store_is_lent_once_and_the_oldest_is_dropped():
    sessions = Sessions()
    for number in range(STORES_MAX + 1):
        sessions.put(f"url {number}", f"store {number}")
    assert [sessions.take(url) for url in ("url 0", "url 1", "url 1")] == ["", "store 1", ""]


LOGGED_OUT = SendFailure("answered 401", 401)


@pytest.mark.parametrize(
    ("store", "failure", "is_retried"),
    [
        ("token", LOGGED_OUT, True),
        ("", LOGGED_OUT, False),
        ("token", SendFailure("answered 403", 403), False),
        ("token", SendFailure("answered 401", 401, done=("ann",)), False),
    ],
)
@virtual_time
async def test_message_is_repeated_at_once_only_if_a_stored_login_reached_nobody(
    monkeypatch, store, failure, is_retried
):
    results = iter([(0, [STORE_PREFIX + store]), (1, [msgspec.json.encode(failure).decode()]), (0, [])])
    stores = []

    async def process(argv, given, timeout_s):
        request = json.loads(given)
        stores.append(request["store"])
        return next(results)

    monkeypatch.setattr(notifiers, "_sessions", Sessions())
    monkeypatch.setattr(notifiers, "_process", process)
    assert await attempt(CHAT) is None
    assert await attempt(CHAT) == (None if is_retried else failure)
    assert stores == ["", store] + [""] * is_retried


def test_store_passes_only_valid_persistent_entries_to_the_next_process():
    from agent.alerts.deliver.apprise_store import AppriseStore

    store = AppriseStore("")
    assert store.dump() == ""
    store.set("token", "t")
    store.set("temporary", "t", persistent=False)
    store.set("expired", "t", expires=-1)
    assert list(json.loads(store.dump())) == ["token"]
    assert AppriseStore(store.dump()).get("token") == "t"


def test_service_is_freed_to_log_out_only_when_its_session_ends(monkeypatch):
    from agent.alerts.deliver import apprise_store

    modes_when_freed = []

    class Service:
        def __del__(self):
            modes_when_freed.append(self.store.mode)

    monkeypatch.setattr(apprise_store, "NotifyBase", Service)
    monkeypatch.setattr("gc.collect", lambda: 0)  # A full collection is slow in a test process.
    store = apprise_store.AppriseStore("")
    store.install()
    mode = Service().store.mode
    assert (mode, modes_when_freed) == ("auto", [])
    store.end_session()
    assert modes_when_freed == ["memory"]
