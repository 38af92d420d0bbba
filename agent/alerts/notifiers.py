"""Sends a notification to one receiver: by HTTP, through Apprise, or to a program.

This process sends `json://` itself, in a few lines, because an HTTP client would keep TLS and mail parsing in
the agent's memory. Apprise runs in a process of its own, which ends after sending.
"""

from __future__ import annotations

import asyncio
import base64
import contextlib
import os
import sys
from collections.abc import Mapping
from typing import Any
from urllib.parse import unquote, urlsplit

import msgspec

from agent.alerts.receivers import Receiver, ReceiverProblem, is_plain_json
from agent.daemons.exec_errors import start_error
from agent.process.run_program import START_ERRORS, Program, run_to_end, status_of

CONNECT_S = 10.0
ANSWER_S = 60.0
"""Seconds to wait for an answer. A slow receiver may have got the notification, so an early retry would send
it twice."""
PROGRAM_S = 60.0
REASON_CHARS_MAX = 200
APPRISE_TYPES = {"firing": "failure", "over": "success", "test": "info"}
"""Apprise's names for the kinds of notifications."""


class Notification(msgspec.Struct, frozen=True):
    """Holds a notification: title and text for people, `fields` for programs."""

    title: str
    text: str
    type: str
    fields: Mapping[str, Any]


async def notify(receiver: Receiver, word: Notification) -> None:
    """Returns once the receiver has the notification. Raises ReceiverProblem with the reason if it fails."""
    if receiver.problem:
        raise ReceiverProblem(receiver.problem)
    if receiver.program:
        await _run(receiver.program, word)
    elif is_plain_json(receiver.url):
        await _post(receiver.url, word)
    else:
        await _by_apprise(receiver.url, word)


async def _post(url: str, word: Notification) -> None:
    try:
        parts = urlsplit(url)
        host, port = parts.hostname or "", parts.port or 80
    except ValueError:
        # without urlsplit's own words, which may quote a password
        raise ReceiverProblem("its URL is invalid; write it as json://HOST:PORT/PATH") from None
    body = msgspec.json.encode(
        {"version": "1.0", "title": word.title, "message": word.text, "attachments": [], "type": word.type}
    )
    named = f"[{host}]" if ":" in host else host
    lines = [
        f"POST {parts.path or '/'} HTTP/1.1",
        f"Host: {named}:{port}" if parts.port else f"Host: {named}",
        "User-Agent: Quarterdeck",
        "Accept: */*",
        "Content-Type: application/json",
        f"Content-Length: {len(body)}",
        "Connection: close",
    ]
    if parts.username is not None:
        login = f"{unquote(parts.username)}:{unquote(parts.password or '')}"
        lines.append(f"Authorization: Basic {base64.b64encode(login.encode()).decode()}")
    request = "\r\n".join([*lines, "", ""]).encode() + body
    writer = None
    try:
        async with asyncio.timeout(CONNECT_S):
            reader, writer = await asyncio.open_connection(host, port)
        writer.write(request)
        async with asyncio.timeout(ANSWER_S):
            status = await _status(reader)
    except TimeoutError as why:
        raise ReceiverProblem("no connection in time" if writer is None else "no answer in time") from why
    except (OSError, ValueError) as why:
        number = getattr(why, "errno", None) or 0
        raise ReceiverProblem(os.strerror(number) if number > 0 else str(why) or type(why).__name__) from why
    finally:
        if writer is not None:
            writer.close()
            with contextlib.suppress(OSError, TimeoutError):
                async with asyncio.timeout(1.0):
                    await writer.wait_closed()
    if not 200 <= status < 300:
        raise ReceiverProblem(f"answered {status}")


async def _status(reader: asyncio.StreamReader) -> int:
    """Returns the HTTP status. Skips interim answers (1xx)."""
    while True:
        line = (await reader.readline()).split(None, 2)
        if len(line) < 2 or not line[0].startswith(b"HTTP/") or not line[1].isdigit():
            raise ValueError("did not answer in HTTP" if line else "closed the connection without an answer")
        if not line[1].startswith(b"1"):
            return int(line[1])
        while (await reader.readline()).strip():
            pass


async def _run(program: tuple[str, ...], word: Notification) -> None:
    line = msgspec.json.encode(word.fields) + b"\n"
    status, output = await _process(program, line, PROGRAM_S)
    if status != 0:
        raise ReceiverProblem(f"{program[0]} exited with {status}" + (f": {output}" if output else ""))


async def _by_apprise(url: str, word: Notification) -> None:
    asked = {"url": url, "title": word.title, "body": word.text, "type": word.type, "id": word.fields["id"]}
    argv = (sys.executable, "-P", "-m", "agent.alerts.apprising")
    status, output = await _process(argv, msgspec.json.encode(asked), ANSWER_S)
    if status != 0:
        raise ReceiverProblem(output or "Apprise could not send it")


async def _process(argv: tuple[str, ...], given: bytes, within_s: float) -> tuple[int, str]:
    """Runs a program with this input. Returns its exit status and last line on stderr.

    Raises ReceiverProblem if the program can't start or takes too long.
    """
    program = Program(argv)
    try:
        end, errors = await run_to_end(program, within_s, given=given, errors_only=True)
    except TimeoutError as why:
        raise ReceiverProblem(f"{argv[0]}: took longer than {within_s:.0f} s") from why
    except START_ERRORS as why:
        raise ReceiverProblem(await start_error(program, why)) from why
    lines = [line.strip() for line in errors.splitlines() if line.strip()]
    return status_of(end), (lines[-1] if lines else "")[:REASON_CHARS_MAX]
