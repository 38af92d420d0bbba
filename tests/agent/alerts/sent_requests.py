"""Prints the requests that Apprise would send for notifications (`python -m tests.agent.alerts.sent_requests`).

Reads a JSON list of notifications from stdin, as `agent.alerts.apprising` takes them. Prints a list of
`[url, parameters, body, headers]` for each. This process can't open any connection.
"""

import io
import json
import smtplib
import socket
import sys
import time
from typing import Any, NoReturn

import requests

from agent.alerts import apprising

sent: list[list[Any]] = []


def request(
    session: requests.Session, method: str, url: str, params=None, data: Any = None, **more: Any
) -> requests.Response:
    """Stands for `Session.request`, by which all functions of requests send."""
    sent.append([url, params, data.decode() if isinstance(data, bytes) else data, more.get("headers")])
    answer = requests.Response()
    answer.status_code, answer._content = 200, b"ok" if "slack" in url else b'{"ok": true, "requestId": "r1"}'
    return answer


class Mail:
    """Stands for `smtplib.SMTP`."""

    def __init__(self, *_: Any, **__: Any) -> None: ...

    def sendmail(self, *words: Any) -> dict[str, Any]:
        sent.append(["mail", None, words[2], None])
        return {}

    def __getattr__(self, name: str) -> Any:
        return lambda *_, **__: None


def refuse(*_: Any, **__: Any) -> NoReturn:
    raise AssertionError("a test must not open a connection")


def main() -> None:
    for name in ("connect", "connect_ex", "sendto"):
        setattr(socket.socket, name, refuse)
    socket.getaddrinfo = socket.create_connection = refuse
    requests.Session.request = request  # type: ignore[assignment,method-assign]
    smtplib.SMTP = Mail  # type: ignore[assignment,misc]
    time.sleep = lambda _: (
        None
    )  # Apprise throttles requests, and the incident of a test stays open for a while.
    found = []
    for asked in json.load(sys.stdin):
        sent.clear()
        sys.stdin = io.StringIO(json.dumps(asked))
        assert apprising.main() == 0, asked
        found.append(list(sent))
    print(json.dumps(found))


if __name__ == "__main__":
    main()
