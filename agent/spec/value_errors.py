"""Rewords msgspec's validation errors for the author of a spec."""

from __future__ import annotations

import re

import msgspec

from agent.spec.spec_file import CheckSpec

_AT = re.compile(r" - at `\$(.*)`$")
_REQUIRED = {
    "schedule": '"0 3 * * sun"',
    "timezone": '"Europe/Berlin"',
    "on": '"kind=compute"',
    "for": '"2h"',
    "to": '["phone"]',
}
_CHECK_FORMS = {
    "status": "not a list of HTTP statuses; write status = [200, 401]",
    "method": 'unsupported method; write "GET", "HEAD", "POST" or "PUT"',
    "headers": 'expected at most 32 headers with quoted values; write headers = { Accept = "text/html" }',
    "good": "not a list of exit statuses from 0 to 255; write good = [0, 24]",
    "token": 'not the name of a secret; write token = "nas-ping", and `qd secrets set nas-ping`',
    "pause": 'expected a schedule and a duration; write pause = { schedule = "0 4 * * *", for = "30m", timezone = "UTC" }',
}
_WORDS = {"array": "a list", "object": "a table", "str": "text", "int": "a whole number", "float": "a number"}


def error_key(error: msgspec.ValidationError) -> str:
    """Returns the entry's key that has the invalid value; empty if the error is about the whole entry."""
    path = _AT.search(str(error))
    if path is None:
        return ""
    return re.split(r"[.\[]", path[1].removeprefix("."))[0]


def error_text(error: msgspec.ValidationError, form: type[msgspec.Struct]) -> str:
    """Returns the message of msgspec with the key in front, and a hint where there is one."""
    text = str(error)
    at = _AT.search(text)
    key = at[1].removeprefix(".") if at else ""
    message = (text[: at.start()] if at else text).replace("`", "")
    message = re.sub(
        r"\b(array|object|str|int|float)\b", lambda word: _WORDS[word[0]], message[:1].lower() + message[1:]
    )
    message = message.replace(" | null", "")
    if re.search(r"number.*got text", message):
        message += "; write it without quotes"
    first = re.split(r"[.\[]", key.removeprefix("health."), maxsplit=1)[0]
    if key == "name" and "regex" in message:
        message = "invalid name; use lowercase letters, digits, '.', '_' and '-', 64 at most, a letter or digit first"
    elif key.startswith("env["):
        message += '; write each value in quotes: env = { PORT = "80" }'
    elif first == "secrets":
        key, (name, secret) = (
            first,
            ("Authorization", "token") if form is CheckSpec else ("DB_PASSWORD", "db"),
        )
        message = (
            f'expected secret names; write secrets = {{ {name} = "{secret}" }}, and `qd secrets set {secret}`'
        )
    elif first in _CHECK_FORMS:
        key = first
        message = _CHECK_FORMS[first]
    elif key == "readiness":
        message += "; use exec, sd_notify or none"
    elif key == "severity":
        message += '; use "critical" or "warning"'
    elif key == "disk_full":
        message = "not a number from 1 to 100; write the percentage as disk_full = 97"
    elif key == "reboot":
        message += '; use "needed", "always" or "never"'
    elif (lacking := message.rpartition("missing required field ")[2]) in _REQUIRED:
        message = f"no `{lacking}`; add one, such as {lacking} = {_REQUIRED[lacking]}"
    elif key == "snapshot":
        message += '; write snapshot = "host", or leave it out'
    elif key == "resources":
        message += '; write resources = { cpu = 0.5, memory = "512M" }'
    elif "expected a list of length >= 1" in message:
        message = "empty list; add at least one item"
    elif "expected a list, got" in message:
        message += f'; write {first} = ["…", "…"]'
    return f"`{key}`: {message}" if key else message
