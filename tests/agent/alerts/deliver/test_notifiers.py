"""Tests how the response of a webhook or of the sending process becomes a success or a failure."""

import asyncio
import errno
import json
import socket
from unittest.mock import AsyncMock, Mock

import pytest
from msgspec.structs import replace

from agent.alerts.deliver import notifiers
from agent.alerts.deliver.sessions import STORE_PREFIX
from agent.alerts.records.send_attempt import SendFailure
from agent.alerts.route.receivers import Receiver, ReceiverProblem, Receivers
from agent.spec.alert_rules import AlertRule, needs_of
from tests.agent.alerts.fake_cluster import contact
from tests.agent.alerts.one_sender import rule
from tests.agent.alerts.virtual_time import virtual_time

NOTIFICATION = notifiers.Notification("title", "text", "success", {"id": "x"})
WEBHOOK = Receiver("a", "json://127.0.0.1/hook")
CHAT = Receiver("a", "ntfy://127.0.0.1/secret")


async def attempt(receiver, notification=NOTIFICATION, connected=None):
    try:
        await notifiers.notify(receiver, notification, connected)
    except ReceiverProblem as error:
        return error.failure
    return None


@pytest.mark.parametrize(
    ("response", "failure"),
    [
        (b"HTTP/1.1 204 No Content\r\n\r\n", None),
        (b"HTTP/1.1 103 Hints\r\nLink: x\r\n\r\nHTTP/1.1 200 OK\r\n\r\n", None),
        (b"HTTP/1.0 200\n\n", None),
        (b"HTTP/2  200 OK\r\n", None),
        (b"HTTP/1.1 200 OK\r\nOdd Name : x\r\nContent-Length: 1\r\nContent-Length: 2\r\n\r\n", None),
        (b"HTTP/1.1 OK\r\n\r\n", SendFailure("did not send an HTTP response")),
        (b"HTTP/1.1 301 Moved\r\n\r\n", SendFailure("answered 301", 301)),
        (b"HTTP/1.1 429 Busy\r\nServer: x\r\nRetry-After: 7\r\n\r\n", SendFailure("answered 429", 429, 7)),
        (b"HTTP/1.1 503 Busy\r\nretry-after: 7\r\n\r\n", SendFailure("answered 503", 503, 7)),
        (b"HTTP/1.1 503 Busy\r\n\r\n", SendFailure("answered 503", 503)),
        (b"SMTP 200 ready\r\n", SendFailure("did not send an HTTP response")),
        (b"", SendFailure("no response in time", unreached=True)),
    ],
)
@virtual_time
async def test_webhook_succeeds_only_with_a_2xx_status(monkeypatch, response, failure):
    reader = asyncio.StreamReader()
    reader.feed_data(response)
    writer = Mock(wait_closed=AsyncMock())
    monkeypatch.setattr(asyncio, "open_connection", AsyncMock(return_value=(reader, writer)))
    assert await attempt(WEBHOOK) == failure
    writer.close.assert_called_once()


@virtual_time
async def test_connection_that_hangs_is_known_to_have_sent_nothing(monkeypatch):
    monkeypatch.setattr(asyncio, "open_connection", lambda *_: asyncio.sleep(11))
    assert await attempt(WEBHOOK) == SendFailure(
        "no connection in time", unreached=True, never_connected=True
    )


@pytest.mark.parametrize(
    ("output", "failure"),
    [
        ('{"reason": "answered 403", "status": 403}', SendFailure("answered 403", 403)),
        ("KeyError: secret", SendFailure("the sending process exited with 1: KeyError: …")),
    ],
)
@virtual_time
async def test_failure_of_the_sending_process_is_reported_without_the_url(monkeypatch, output, failure):
    monkeypatch.setattr(notifiers, "_process", AsyncMock(return_value=(1, [output, f"{STORE_PREFIX}token"])))
    assert await attempt(CHAT) == failure


@virtual_time
async def test_sending_process_that_times_out_counts_as_unreached(monkeypatch):
    monkeypatch.setattr(notifiers, "run_to_end", AsyncMock(side_effect=TimeoutError))
    assert await attempt(CHAT) == SendFailure("no response in time", unreached=True)


@pytest.mark.parametrize(("url", "kind"), [(CHAT.url, "info"), ("pagerduty://key@key", "success")])
@virtual_time
async def test_removal_closes_an_incident_but_is_no_success_in_a_chat(monkeypatch, url, kind):
    send = AsyncMock()
    monkeypatch.setattr(notifiers, "_by_apprise", send)
    await attempt(Receiver("a", url, done=("ann",)), replace(NOTIFICATION, is_unrecovered=True))
    [request] = send.call_args.args
    assert (request.type, request.done, request.id) == (kind, ("ann",), "x")


@virtual_time
async def test_program_is_not_started_for_a_withdrawn_notification():
    withdraw = AsyncMock(side_effect=ReceiverProblem("outdated"))
    assert await attempt(Receiver("run", program=("/nonexistent",)), connected=withdraw) == SendFailure(
        "outdated"
    )


@virtual_time
async def test_host_with_a_limited_role_notifies_no_receiver(tmp_path):
    alert = AlertRule(name="x", when="fleet", to=[WEBHOOK.url], run=["true"])
    contacts = Receivers(tmp_path, "max_role")
    assert contacts.missing(needs_of(alert)) == "max_role"
    assert [each.problem for each in contacts.receivers_for(alert)] == ["max_role", "max_role"]
    assert await attempt(Receiver("a", problem="max_role")) == SendFailure("max_role")


@virtual_time
async def test_ping_contact_gets_no_alerts(cluster):
    [host] = await cluster.start(
        rule("x", "fleet state:dead", "ap"), 1, a=contact("a"), p=contact("p", ping_ms=60_000)
    )
    assert [each.name for each in host.alerts.contacts.receivers_for(host.alerts.spec["x"])] == ["a"]


@pytest.mark.parametrize(
    ("url", "address", "expected"),
    [
        ("json://127.0.0.1", ("127.0.0.1", 80), b"POST / HTTP/1.1\r\nHost: 127.0.0.1\r\n"),
        ("json://127.0.0.1/ü b%2F:c", ("127.0.0.1", 80), b"POST /%C3%BC%20b%2F:c HTTP/1.1\r\n"),
        ("json://[::1]:81/a", ("::1", 81), b"POST /a HTTP/1.1\r\nHost: [::1]:81\r\n"),
        ("json://a%40:b%2F@127.0.0.1", ("127.0.0.1", 80), b"Authorization: Basic YUA6Yi8=\r\n"),
    ],
)
@virtual_time
async def test_webhook_request_follows_the_url(monkeypatch, url, address, expected):
    reader = asyncio.StreamReader()
    asyncio.get_running_loop().call_later(59, reader.feed_data, b"HTTP/1.1 300 Choose\r\n")
    writer = Mock(wait_closed=AsyncMock(side_effect=OSError))
    connect = AsyncMock(return_value=(reader, writer))
    monkeypatch.setattr(asyncio, "open_connection", connect)
    monkeypatch.setattr(notifiers, "_process", AsyncMock(side_effect=AssertionError))
    assert await attempt(Receiver("a", url)) == SendFailure("answered 300", 300)
    connect.assert_called_once_with(*address)
    assert expected in writer.write.call_args.args[0]


@pytest.mark.parametrize(
    ("error", "reason"),
    [
        (socket.gaierror(-2, "hook"), "the server name can't be resolved"),
        (OSError(errno.ECONNREFUSED, "hook"), "Connection refused"),
        (OSError("no hook"), "no …"),
    ],
)
@virtual_time
async def test_connection_error_is_reported_without_the_url(monkeypatch, error, reason):
    monkeypatch.setattr(asyncio, "open_connection", AsyncMock(side_effect=error))
    assert (await attempt(WEBHOOK)).reason == reason


@virtual_time
async def test_validation_and_heartbeat_send_no_notification(monkeypatch):
    send = AsyncMock()
    monkeypatch.setattr(notifiers, "_by_apprise", send)
    heartbeat = Receiver("p", "http://127.0.0.1/p", is_ping=True)
    for receiver in (WEBHOOK, CHAT, heartbeat):
        await notifiers.check_url(receiver)
    await attempt(heartbeat)
    assert [(call.args[0].url, call.args[0].action) for call in send.call_args_list] == [
        (CHAT.url, "check"),
        (heartbeat.url, "ping"),
    ]
    assert send.call_args.args[1] == notifiers.PING_S


@virtual_time
async def test_killed_program_has_failed_with_its_last_line(monkeypatch):
    monkeypatch.setattr(notifiers, "run_to_end", AsyncMock(return_value=(None, "first\n last \n\n")))
    monkeypatch.setattr(notifiers, "status_of", lambda end: -9)
    assert await attempt(Receiver("run", program=("page",))) == SendFailure("page exited with -9: last")


@virtual_time
async def test_sending_process_gets_the_severity_and_the_host(monkeypatch):
    send = AsyncMock()
    monkeypatch.setattr(notifiers, "_by_apprise", send)
    await attempt(CHAT, replace(NOTIFICATION, severity="warning", fields={"id": "x", "node": "db-1"}))
    [request] = send.call_args.args
    assert (request.severity, request.host) == ("warning", "db-1")


@pytest.mark.parametrize(
    ("error", "actions"), [(None, ["connect", "send"]), (ReceiverProblem("outdated"), ["connect"])]
)
@virtual_time
async def test_chat_notification_can_be_withdrawn_once_the_service_is_reachable(monkeypatch, error, actions):
    send = AsyncMock()
    monkeypatch.setattr(notifiers, "_by_apprise", send)
    await attempt(CHAT, connected=AsyncMock(side_effect=error))
    requests = [call.args[0] for call in send.call_args_list]
    assert [each.action for each in requests] == actions
    assert (requests[-1].title, requests[-1].body, requests[-1].type) == ("title", "text", "success")


@pytest.mark.parametrize(("status", "failure"), [(0, None), (1, SendFailure("page exited with 1"))])
@virtual_time
async def test_program_reads_the_fields_as_one_line_of_json(monkeypatch, status, failure):
    run = AsyncMock(return_value=(status, ""))
    monkeypatch.setattr(notifiers, "run_to_end", run)
    monkeypatch.setattr(notifiers, "status_of", int)
    assert await attempt(Receiver("run", program=("page", "ann"))) == failure
    run.assert_awaited_once_with(
        notifiers.Program(("page", "ann")), 60, stdin_data=b'{"id":"x"}\n', errors_only=True
    )


@virtual_time
async def test_error_of_a_program_is_masked_and_shortened(monkeypatch):
    line = "no postgres://app:hunter2@db " + "x " * 200
    monkeypatch.setattr(notifiers, "_process", AsyncMock(return_value=(1, [line])))
    failure = await attempt(Receiver("run", program=("page",)))
    assert "hunter2" not in failure.reason
    assert 200 < len(failure.reason) < 230


@virtual_time
async def test_webhook_that_closes_without_a_response_has_failed_but_was_reached(monkeypatch):
    reader = asyncio.StreamReader()
    reader.feed_eof()
    writer = Mock(wait_closed=asyncio.Future)
    monkeypatch.setattr(asyncio, "open_connection", AsyncMock(return_value=(reader, writer)))
    assert await attempt(WEBHOOK) == SendFailure("closed the connection without a response")
    body = json.loads(writer.write.call_args.args[0].partition(b"\r\n\r\n")[2])
    assert body == {
        "version": "1.0",
        "title": "title",
        "message": "text",
        "attachments": [],
        "type": "success",
    }


@virtual_time
async def test_webhook_with_an_invalid_port_fails_without_quoting_it():
    failure = await attempt(Receiver("a", "json://127.0.0.1:hunter2/hook"))
    assert failure.reason
    assert "hunter2" not in failure.reason
