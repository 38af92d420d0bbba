"""The URLs of Healthchecks and Uptime Kuma are read as these two read them."""

import asyncio
from types import SimpleNamespace
from typing import Any

import pytest

from agent.metrics import ping_urls
from agent.metrics.ping_urls import WRONG_BURST, Ping, PingUrls, parse_healthchecks, parse_kuma


@pytest.mark.parametrize(
    ("ending", "event"),
    [("", "success"), ("start", "start"), ("fail", "fail"), ("log", "log"), ("0", 0), ("255", 255)],
)
def test_ending_of_healthchecks_names_the_event(ending: str, event: str | int) -> None:
    assert parse_healthchecks(ending, "rid=1&create=1&status=up") == Ping(event)


@pytest.mark.parametrize(
    "query",
    [
        "status=down&msg=x",
        "success=false",
        "success=False",
        "a=1&Status=DOWN",
        "status=failed",
        "status=up?status=down",
    ],
)
def test_failure_in_the_words_of_another_tool_is_no_success(query: str) -> None:
    assert parse_healthchecks("", query) == Ping("fail")


@pytest.mark.parametrize(
    "ending", ["256", "-1", "1.0", "٣", "0\n", "success", "FAIL", "slug/start", "9" * 5000]
)
def test_other_ending_is_no_report(ending: str) -> None:
    assert parse_healthchecks(ending, "") is None and parse_kuma(ending, "") is None


@pytest.mark.parametrize(
    ("query", "event", "output"),
    [
        ("", "success", ""),
        ("status=up&msg=OK&ping=", "success", "OK"),
        ("status=&msg=gr%C3%B6%C3%9Fe+ok?", "success", "größe ok?"),
        ("status=up&msg=start", "start", "start"),
        ("status=down&msg=start", "fail", "start"),
        ("status=UP&msg=%ff", "fail", "\ufffd (its status is neither up nor down)"),
        ("status=up&msg=OK&ping=?status=down&msg=fail", "fail", "fail"),
        ("status=up&msg=OK&ping=?status=up&msg=start", "start", "start"),
    ],
)
def test_query_of_kuma_names_event_and_output(query: str, event: str, output: str) -> None:
    assert parse_kuma("", query) == Ping(event, output.encode())


def test_unknown_tokens_are_limited_by_address(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ping_urls, "time", SimpleNamespace(monotonic=lambda: 0.0))
    checks: Any = SimpleNamespace(pings=None)
    request: Any = SimpleNamespace(method="GET", path="/ping/unknown-token")
    handler = PingUrls(checks).handlers()["/ping/"]

    def status_for(address: str) -> int:
        connection: Any = SimpleNamespace(address=address)
        return asyncio.run(handler(connection, request, lambda name: None)).status

    assert [status_for("192.0.2.1") for _ in range(WRONG_BURST + 1)] == [404] * WRONG_BURST + [429]
    assert status_for("192.0.2.2") == 404
