"""Stand-ins for Slack, Telegram and Discord on 127.0.0.1, with the limits that their manuals state.

`python -m tests.agent.alerts.chat_stand_ins FOLDER` reads a JSON list of `SendRequest`s, and has a fork of
`agent.alerts.apprising` send each, on a host that has no root certificates. It prints for each its last line on stderr,
and the text that the chat shows. Every name leads to the stand-in, and no other address is connected.
"""

import html
import io
import json
import os
import re
import socket
import ssl
import sys
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from typing import Any

import apprise
import certifi

from agent.alerts import apprising
from agent.system.network import root_certificates
from tests.certificates import self_signed

HOSTS = ("hooks.slack.com", "api.telegram.org", "discord.com")
BUSY, GONE = "4290000000", "4040000000"
"""A part of a URL for which a service asks for a pause of 30 s, and one for a chat that it doesn't have."""
Answer = tuple[int, object]
shown: list[str] = []


def units(text: str) -> int:
    return len(text.encode("utf-16-le")) // 2


def telegram(sent: dict[str, Any], where: str) -> Answer:
    if BUSY in where:
        return 429, {"ok": False, "description": "Too Many Requests", "parameters": {"retry_after": 30}}
    if GONE in where:
        return 400, {"ok": False, "description": "Bad Request: chat not found"}
    text = re.sub(r"</?(b|i|u|s|code|pre)>", "", sent["text"])
    if sent.get("parse_mode") != "HTML" or "<" in text:
        return 400, {"ok": False, "description": "Bad Request: can't parse entities"}
    if units(html.unescape(text)) > 4096:
        return 400, {"ok": False, "description": "Bad Request: message is too long"}
    shown.append(html.unescape(text))
    return 200, {"ok": True}


def discord(sent: dict[str, Any], where: str) -> Answer:
    if BUSY in where:
        return 429, {"message": "You are being rate limited.", "retry_after": 30.0}
    if GONE in where:
        return 404, {"message": "Unknown Webhook", "code": 10015}
    if units(sent["content"]) > 2000:
        return 400, {"content": ["Must be 2000 or fewer in length."]}
    shown.append(re.sub(r"\\(.)|[*_`~]", lambda mark: mark[1] or "", sent["content"]))
    return 200, {}


def slack(sent: dict[str, Any], where: str) -> Answer:
    if BUSY in where:
        return 429, "rate_limited"
    if GONE in where:
        return 404, "channel_not_found"
    (message,) = sent["attachments"]
    if len(message["text"]) > 40_000 or sent["mrkdwn"] or "<" in message["text"]:
        return 400, "invalid_payload"
    shown.append(html.unescape(f"{message['title']}\n{message['text']}"))
    return 200, "ok"


class Chats(BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        sent = self.rfile.read(int(self.headers["Content-Length"])).decode()
        service = dict(zip(HOSTS, (slack, telegram, discord), strict=True))[self.headers["Host"]]
        status, answer = service(json.loads(sent), self.path + sent)
        if self.headers["User-Agent"].lower().startswith("python"):
            status, answer = 403, "error code: 1010"
        body = (answer if isinstance(answer, str) else json.dumps(answer)).encode()
        self.send_response(status)
        if status == 429 and service is slack:
            self.send_header("Retry-After", "30")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_: Any) -> None:
        """Says nothing."""


def last_error_line(asked: object) -> str:
    reading, writing = os.pipe()
    if (pid := os.fork()) == 0:
        os.dup2(writing, 2)
        sys.stdin = io.StringIO(json.dumps(asked))
        os._exit(apprising.main())
    os.close(writing)
    with os.fdopen(reading) as errors:
        lines = errors.read().splitlines()
    return lines[-1] if os.waitpid(pid, 0)[1] else ""


def main() -> None:
    certificate, key = self_signed(Path(sys.argv[1]), *HOSTS)
    server, tls = HTTPServer(("127.0.0.1", 0), Chats), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(certificate, key)
    server.socket = tls.wrap_socket(server.socket, server_side=True)
    threading.Thread(target=server.serve_forever, daemon=True).start()

    socket.getaddrinfo = lambda *_, **__: [(socket.AF_INET, socket.SOCK_STREAM, 6, "", server.server_address)]
    os.environ.clear()  # no proxy, and no certificates of this machine
    root_certificates.SYSTEM_FILES = ()
    certifi.where = lambda: str(certificate)
    apprise.Apprise.instantiate("json://localhost")  # loads all services once, for every fork
    found = []
    for asked in json.load(sys.stdin):
        shown.clear()
        found.append([last_error_line(asked), list(shown)])
    print(json.dumps(found))


if __name__ == "__main__":
    main()
