"""Tests messages to stand-ins of Slack, Telegram and Discord: what the chat shows, and what is said of a refusal."""

import errno
import io
import json
import logging
import smtplib
import socket
import ssl
import subprocess
import sys
from typing import Any

import pytest
import requests

from agent.alerts.deliver.send_watch import SendWatch, failure_of_error, failure_of_response
from agent.alerts.records.send_attempt import SendFailure

TOKEN, FINE, BUSY, GONE = "s3cr3t" * 4, "2000000000", "4290000000", "4040000000"
URLS = {
    "slack": f"https://hooks.slack.com/services/T1JJ3T3L2/B{{}}/{TOKEN}",
    "telegram": f"tgram://123456789:{TOKEN}/{{}}",
    "discord": f"https://discord.com/api/webhooks/{{}}/{TOKEN}",
}
TITLE, TEXT = "service failed: my_app on web_1", "<lost+found> & *x* #3 `a_b_c` 🔥"
CASES = {
    "short": (FINE, TEXT),
    "long": (FINE, f"{TEXT}\n" * 1500),
    "busy": (BUSY, TEXT),
    "gone": (GONE, TEXT),
}
UNUSABLE = {
    f"smpp://me:{TOKEN}@localhost/15551234567/15557654321": "the Python package smpplib",
    f"nosuch://{TOKEN}": "no service nosuch://",
    f"tgram://{TOKEN}": "write it as tgram://",
    f"https://localhost/{TOKEN}": "--ping",
}
Results = dict[Any, tuple[dict[str, Any], list[str]]]


@pytest.fixture(scope="module")
def results(tmp_path_factory: pytest.TempPathFactory) -> Results:
    """Returns the failure and the shown texts, by service and case or by unusable URL."""
    asked: dict[Any, dict[str, str]] = {url: {"url": url, "action": "check"} for url in UNUSABLE}
    for service, url in URLS.items():
        asked |= {
            (service, case): {"url": url.format(chat), "body": text} for case, (chat, text) in CASES.items()
        }
    given = json.dumps([{**each, "title": TITLE, "type": "failure"} for each in asked.values()])
    argv = [sys.executable, "-m", "tests.agent.alerts.chat_stand_ins", str(tmp_path_factory.mktemp("tls"))]
    done = subprocess.run(argv, input=given, capture_output=True, text=True, timeout=180, check=False)
    assert done.returncode == 0 and TOKEN not in done.stdout, done.stderr
    found = json.loads(done.stdout)
    return {key: (json.loads(error or "{}"), shown) for key, (error, shown) in zip(asked, found, strict=True)}


@pytest.mark.slow
@pytest.mark.parametrize("service", URLS)
def test_chat_shows_title_and_text_as_they_are(results: Results, service: str) -> None:
    failure, (shown,) = results[service, "short"]
    assert failure == {} and shown.splitlines() == [TITLE, TEXT]


@pytest.mark.slow
@pytest.mark.parametrize("service", URLS)
def test_text_past_the_limit_is_one_message_that_says_it_was_cut(results: Results, service: str) -> None:
    failure, shown = results[service, "long"]
    assert failure == {} and len(shown) == 1
    assert shown[0].count(TEXT) > 30 and shown[0].endswith("… (cut)")


@pytest.mark.parametrize("service", URLS)
@pytest.mark.slow
def test_busy_service_gives_its_pause_and_a_refusing_one_its_reason(results: Results, service: str) -> None:
    busy, gone = results[service, "busy"][0], results[service, "gone"][0]
    assert (busy["status"], busy["retry_after_s"], gone["retry_after_s"]) == (429, 30, None)
    assert gone["reason"].endswith(("channel_not_found", "chat not found", "Unknown Webhook"))


@pytest.mark.parametrize("url", UNUSABLE, ids=lambda url: url.partition(":")[0])
@pytest.mark.slow
def test_unusable_url_is_told_with_what_it_lacks(results: Results, url: str) -> None:
    assert results[url][0]["bad_url"] and UNUSABLE[url] in results[url][0]["reason"]


@pytest.mark.parametrize(
    ("cause", "unreached", "never_connected"),
    [
        (socket.gaierror(), True, True),
        (OSError(errno.ECONNREFUSED, ""), True, True),
        (OSError(errno.ECONNRESET, ""), True, False),
        (TimeoutError(), True, False),
        (ssl.SSLError(1, ""), False, False),
        (smtplib.SMTPDataError(550, b"no secret here"), False, False),
    ],
)
def test_wrapped_error_says_whether_the_receiver_was_reached(cause, unreached, never_connected):
    error = OSError("secret")
    error.__context__ = cause
    failure = failure_of_error(error, "ntfy://127.0.0.1/secret")
    assert (failure.unreached, failure.never_connected) == (unreached, never_connected)
    assert "secret" not in failure.reason


@pytest.mark.parametrize(
    ("status", "body", "header", "reason", "pause_s"),
    [
        (500, b"no secret", "7", ": no …", None),
        (500, b"<html>", "", "", None),
        (500, b"x" * 100, "", "", None),
        (500, b"[]", "", "", None),
        (400, b'{"error": 1, "detail": "bad"}', "", ": bad", None),
        (503, b'{"retry_after": 3}', "7", "", 7),
        (429, b'{"retry_after": 3}', "", "", 3),
        (429, b'{"parameters": {"retry_after": 3}}', "", "", 3),
    ],
)
def test_error_response_gives_a_short_reason_and_a_pause(status, body, header, reason, pause_s):
    response = requests.Response()
    response.status_code = status
    response.raw = io.BytesIO(body)
    response.headers["Retry-After"] = header
    assert failure_of_response(response, "ntfy://127.0.0.1/secret") == SendFailure(
        f"answered {status}{reason}", status, pause_s
    )


@pytest.mark.parametrize(
    ("error", "failure"),
    [
        (
            requests.ConnectTimeout(),
            SendFailure("no connection in time", unreached=True, never_connected=True),
        ),
        (
            smtplib.SMTPAuthenticationError(535, b"secret"),
            SendFailure("the mail server refused the login (535)"),
        ),
        (smtplib.SMTPException("no secret."), SendFailure("no …")),
        (OSError("secret"), SendFailure("no valid response (OSError)")),
    ],
)
def test_handled_error_takes_precedence_over_the_first_warning(error, failure):
    watch = SendWatch("ntfy://127.0.0.1/secret", print)
    for level, text in (
        (logging.INFO, "sending"),
        (logging.WARNING, "bad secret."),
        (logging.ERROR, "later"),
    ):
        watch.emit(logging.makeLogRecord({"levelno": level, "msg": text}))
    assert watch.failure("unknown") == SendFailure("bad …")
    try:
        raise error
    except OSError:
        watch.emit(logging.makeLogRecord({"levelno": logging.DEBUG}))
    assert watch.failure("unknown") == failure


def test_untrusted_certificate_and_refused_recipient_are_reported_without_the_url():
    untrusted = ssl.SSLCertVerificationError()
    untrusted.verify_message = "not valid for secret."
    refused = smtplib.SMTPRecipientsRefused({"secret": (550, b"no user secret")})
    assert [failure_of_error(error, "mailtos://127.0.0.1/secret") for error in (untrusted, refused)] == [
        SendFailure("its certificate is not trusted: not valid for …"),
        SendFailure("the mail server answered 550: no user …"),
    ]
