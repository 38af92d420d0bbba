"""Rewords msgspec's validation errors for the author of a spec."""

import re

import msgspec

from agent.spec.spec_file import CheckSpec

_ERROR_PATH = re.compile(r" - at `\$(.*)`$")
_REQUIRED_KEY_EXAMPLES = {
    "schedule": '"0 3 * * sun"',
    "timezone": '"Europe/Berlin"',
    "on": '"kind=compute"',
    "for": '"2h"',
    "to": '["phone"]',
}
_CHECK_KEY_MESSAGES = {
    "status": "not a list of HTTP statuses; write status = [200, 401]",
    "method": 'unsupported method; write "GET", "HEAD", "POST" or "PUT"',
    "headers": 'expected at most 32 headers with quoted values; write headers = { Accept = "text/html" }',
    "good": "not a list of exit statuses from 0 to 255; write good = [0, 24]",
    "token": 'not the name of a secret; write token = "nas-ping", and `qd secrets set nas-ping`',
    "pause": 'expected a schedule and a duration; write pause = { schedule = "0 4 * * *", for = "30m", timezone = "UTC" }',
}
_ADVICE_BY_KEY = {
    "readiness": "; use exec, sd_notify or none",
    "severity": '; use "critical" or "warning"',
    "reboot": '; use "needed", "always" or "never"',
    "snapshot": '; write snapshot = "host", or leave it out',
    "resources": '; write resources = { cpu = 0.5, memory = "512M" }',
}
_TYPE_NAMES = {
    "array": "a list",
    "object": "a table",
    "str": "text",
    "int": "a whole number",
    "float": "a number",
}


def error_key(error: msgspec.ValidationError) -> str:
    """Returns the entry's key that has the invalid value; empty if the error is about the whole entry."""
    path = _ERROR_PATH.search(str(error))
    if path is None:
        return ""
    return re.split(r"[.\[]", path[1].removeprefix("."))[0]


def error_text(error: msgspec.ValidationError, struct: type[msgspec.Struct]) -> str:
    """Returns a validation error as `key: message`, in plain words and with a suggested fix if there is one."""
    text = str(error)
    key = ""
    path = _ERROR_PATH.search(text)
    if path:
        key = path[1].removeprefix(".")
        text = text[: path.start()]

    base_key = re.split(r"[.\[]", key.removeprefix("health."), maxsplit=1)[0]
    if base_key == "secrets":
        name, secret = ("Authorization", "token") if struct is CheckSpec else ("DB_PASSWORD", "db")
        example = f'secrets = {{ {name} = "{secret}" }}'
        return f"`secrets`: expected secret names; write {example}, and `qd secrets set {secret}`"
    if base_key in _CHECK_KEY_MESSAGES:
        return f"`{base_key}`: {_CHECK_KEY_MESSAGES[base_key]}"

    message = _add_advice(_reword_types(text), key, base_key)
    return f"`{key}`: {message}" if key else message


def _reword_types(text: str) -> str:
    """Replaces msgspec's type names in a message with plain words, such as `a list` for `array`."""
    message = text.replace("`", "")
    message = message[:1].lower() + message[1:]
    message = re.sub(r"\b(array|object|str|int|float)\b", lambda word: _TYPE_NAMES[word[0]], message)
    message = message.replace(" | null", "")  # TOML has no null.
    if re.search(r"number.*got text", message):
        message += "; write it without quotes"
    return message


def _add_advice(message: str, key: str, base_key: str) -> str:
    if key == "name" and "regex" in message:
        return "invalid name; use lowercase letters, digits, '.', '_' and '-', 64 at most, a letter or digit first"
    if key.startswith("env["):
        return message + '; write each value in quotes: env = { PORT = "80" }'
    if key == "disk_full":
        return "not a number from 1 to 100; write the percentage as disk_full = 97"
    if key in _ADVICE_BY_KEY:
        return message + _ADVICE_BY_KEY[key]

    missing = message.rpartition("missing required field ")[2]
    if missing in _REQUIRED_KEY_EXAMPLES:
        return f"no `{missing}`; add one, such as {missing} = {_REQUIRED_KEY_EXAMPLES[missing]}"
    if "expected a list of length >= 1" in message:
        return "empty list; add at least one item"
    if "expected a list, got" in message:
        return message + f'; write {base_key} = ["…", "…"]'
    return message
