"""Parses the JSON that programs on the host print, into values that can be sent and stored. Pure."""

import json
import math
import re
from typing import Any

from discovery.text import os_text

_SURROGATE = re.compile(r"\\u[dD][89a-fA-F]|[\udc80-\udcff]")


def host_json(data: bytes) -> Any:
    """Parses a program's JSON output. NaN and Infinity become None. Raises ValueError for invalid JSON."""
    text = data.decode(errors="surrogateescape")  # `\xe9` would be an invalid escape in JSON
    try:
        value = json.loads(text, parse_float=_parse_finite_float, parse_constant=_parse_finite_float)
        return with_os_text(value) if _SURROGATE.search(text) else value
    except RecursionError as error:
        raise ValueError("nested too deeply") from error


def _parse_finite_float(text: str) -> float | None:
    number = float(text)
    return number if math.isfinite(number) else None


def with_os_text(value: Any) -> Any:
    """Applies `os_text` to every string and key of a JSON-like value."""
    if isinstance(value, str):
        return os_text(value)
    if isinstance(value, dict):
        return {with_os_text(key): with_os_text(item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [with_os_text(item) for item in value]
    return value
