"""One URL with several targets: each gets a message once, whatever the others answer."""

import asyncio
import json
import smtplib
import socketserver
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from agent.alerts.deliver.notifiers import contact_test, notify
from agent.alerts.deliver.send_targets import SendTargets
from agent.alerts.records.send_attempt import SendFailure
from agent.alerts.route.receivers import Receiver, ReceiverProblem


class Server(socketserver.TCPServer):
    """Answers for each target with its code in `codes`, and keeps those that got a message."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), Smtp)
        self.codes: dict[str, int] = {}
        self.got: list[str] = []


class Smtp(socketserver.StreamRequestHandler):
    server: Server

    def handle(self) -> None:
        self.wfile.write(b"220 test\r\n")
        while (line := self.rfile.readline().decode().lower()) and not line.startswith("quit"):
            code = 250
            if line.startswith("rcpt"):
                name = line.partition("<")[2].partition("@")[0]
                code = self.server.codes.get(name, 250)
                self.server.got += [name] * (code == 250)
            elif line.startswith("data"):
                self.wfile.write(b"354 go on\r\n")
                while self.rfile.readline() not in (b".\r\n", b""):
                    pass
            self.wfile.write(b"%d so it is\r\n" % code)
        self.wfile.write(b"221 bye\r\n")


class Ntfy(BaseHTTPRequestHandler):
    server: Server

    def do_POST(self) -> None:
        topic = json.loads(self.rfile.read(int(self.headers["Content-Length"])))["topic"]
        code = self.server.codes.get(topic, 200)
        self.server.got += [topic] * (code == 200)
        self.send_response_only(code)
        self.end_headers()


@pytest.fixture
def server() -> Iterator[Server]:
    with Server() as made:
        threading.Thread(target=made.serve_forever, args=(0.02,), daemon=True).start()
        yield made
        made.shutdown()


def attempt(server: Server, url: str, done: tuple[str, ...] = ()) -> ReceiverProblem | None:
    server.RequestHandlerClass = Ntfy if url.startswith("ntfy") else Smtp
    receiver = Receiver("team", url.format(f"127.0.0.1:{server.server_address[1]}"), done=done)
    try:
        asyncio.run(notify(receiver, contact_test("team", "n1", "alpha")))
    except ReceiverProblem as error:
        return error
    return None


MAIL = "mailto://{}?from=qd@lab.test&to=ann@lab.test"
TOPICS = "ntfy://{}/ann/bob?mode=private"


@pytest.mark.real_time
@pytest.mark.parametrize(
    ("url", "code", "named", "is_final"),
    [
        (f"{MAIL},bob@lab.test", 550, "bob@lab.test", True),
        (f"{MAIL},bob@lab.test", 451, "bob@lab.test", False),
        (f"{MAIL}&cc=bob@lab.test", 451, "bob@lab.test", False),
        (TOPICS, 403, "target 2", True),
        (TOPICS, 500, "target 2", False),
    ],
)
def test_target_that_fails_is_named_and_alone_gets_the_next_attempt(
    server: Server, url: str, code: int, named: str, is_final: bool
) -> None:
    server.codes["bob"] = code
    problem = attempt(server, url)
    assert problem is not None and server.got == ["ann"] and problem.failure.is_final is is_final
    assert str(problem).startswith(f"not sent to {named}, only to the others: ") and str(code) in str(problem)
    assert "bob" not in problem.failure.reason
    if not is_final:
        server.codes.clear()
        assert attempt(server, url, problem.failure.done) is None and server.got == ["ann", "bob"]


@pytest.mark.real_time
@pytest.mark.parametrize("url", [f"{MAIL},bob@lab.test", TOPICS])
def test_message_that_no_target_takes_has_failed(server: Server, url: str) -> None:
    server.codes = {"ann": 550, "bob": 550}
    problem = attempt(server, url)
    assert problem is not None and problem.failure.done == ()


@pytest.mark.parametrize(
    ("status", "is_final"),
    [(400, True), (404, True), (408, False), (429, False), (500, False), (None, False)],
)
def test_only_a_permanent_client_error_ends_the_retries_of_a_target(status, is_final):
    failure = SendTargets(["ann"]).with_targets(SendFailure("failed", status))
    assert (failure.done, failure.is_final) == (("ann",), is_final)


def test_email_is_retried_only_for_the_recipient_with_a_temporary_error(monkeypatch):
    sendmail = Mock(side_effect=[{"bob": (500, b""), "cat": (451, b"")}, {}])
    monkeypatch.setattr(smtplib.SMTP, "sendmail", sendmail)
    names = ["ann", "bob", "cat"]
    service = SimpleNamespace(smtp_host="", targets=[("", name) for name in names])
    targets = SendTargets()
    with targets.following(service), pytest.raises(smtplib.SMTPRecipientsRefused):
        smtplib.SMTP.sendmail(None, "qd", names, "text")
    failure = targets.with_targets(SendFailure("failed"))
    assert not failure.is_final
    retry = SendTargets(failure.done)
    with retry.following(service):
        assert retry.with_targets(SendFailure("failed")).left_out == "cat"
        smtplib.SMTP.sendmail(None, "qd", names, "text")
    assert sendmail.call_args.args[2] == ["cat"]
    assert smtplib.SMTP.sendmail is sendmail


@pytest.mark.parametrize(("code", "is_final"), [(550, True), (451, False)])
def test_email_with_one_mail_per_recipient_skips_the_delivered_and_names_the_refused(
    monkeypatch, code, is_final
):
    sendmail = Mock(side_effect=[{}, smtplib.SMTPRecipientsRefused({"copy": (code, b"")})])
    monkeypatch.setattr(smtplib.SMTP, "sendmail", sendmail)
    service = SimpleNamespace(smtp_host="", targets=[("", "ann")])
    first = SendTargets()
    with first.following(service):
        smtplib.SMTP.sendmail(None, "qd", ["ann"], "text")
    retry = SendTargets(first.with_targets(SendFailure("failed")).done)
    with retry.following(service):
        smtplib.SMTP.sendmail(None, "qd", ["ann"], "text")
        with pytest.raises(smtplib.SMTPRecipientsRefused):
            smtplib.SMTP.sendmail(None, "qd", ["copy"], "text")
    failure = retry.with_targets(SendFailure("failed"))
    assert (failure.left_out, failure.is_final) == ("copy", is_final)


def test_email_that_all_recipients_refuse_is_no_partial_delivery(monkeypatch):
    monkeypatch.setattr(smtplib.SMTP, "sendmail", Mock(return_value={"ann": (550, b"")}))
    targets = SendTargets()
    service = SimpleNamespace(smtp_host="", targets=[("", "ann")])
    with targets.following(service), pytest.raises(smtplib.SMTPRecipientsRefused):
        smtplib.SMTP.sendmail(None, "qd", ["ann"], "text")
    assert targets.with_targets(SendFailure("failed")) == SendFailure("failed")


@pytest.mark.parametrize(("key", "per_message"), [("icon", True), (object(), False)])
def test_delivered_icon_or_text_marker_is_no_partial_delivery(key, per_message):
    service = Mock(spec=["targets", "__len__"], targets=["ann", "bob"], __len__=lambda self: 2)
    targets = SendTargets()
    with targets.following(service):
        assert not service.is_delivered(key, per_message)
        service.mark_delivered(key, per_message)
    assert targets.with_targets(SendFailure("failed")).done == ()
