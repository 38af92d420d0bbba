"""Detects the level of a log line from its words."""

from __future__ import annotations

import re

from agent.process.system.textfiles import strip_colours

LEVEL_CHARS = 160
"""Number of characters at the start of a line in which its level is searched."""

LEVELS = ("debug", "info", "warn", "error")
"""Levels from quiet to loud."""
_WORDS = {
    "trace": "debug",
    "debug": "debug",
    "info": "info",
    "notice": "info",
    "warn": "warn",
    "warning": "warn",
    "err": "error",
    "error": "error",
    "critical": "error",
    "crit": "error",
    "alert": "error",
    "emerg": "error",
    "fatal": "error",
    "panic": "error",
    "traceback": "error",
}
_ANY = "|".join(sorted(_WORDS, key=len, reverse=True))
_LOUD = re.compile(rf"(?<![A-Za-z_])(?:{_ANY.upper()})(?![A-Za-z_])")
"""A level in capitals counts anywhere; in small letters only where levels usually stand."""
_NAMED = re.compile(rf"""\b(?:level|lvl|severity)["']?\s*[=:]\s*["']?({_ANY})\b""", re.IGNORECASE)
_FIRST = re.compile(rf"^[\W\d_TZ]*({_ANY})\b\s*(?:[:\]\)|(]|most recent|error:)", re.IGNORECASE)
_PRIORITY = re.compile(r"^<([0-7])>")
_SYSLOG = ("error", "error", "error", "error", "warn", "info", "info", "debug")


def level_of(text: str) -> str:
    """Returns `debug`, `info`, `warn` or `error`; empty if the line has no level."""
    start = text[:LEVEL_CHARS]
    if found := _PRIORITY.match(start):
        return _SYSLOG[int(found[1])]
    if found := _NAMED.search(start) or _FIRST.match(start):
        return _WORDS[found[1].lower()]
    if found := _LOUD.search(start):
        return _WORDS[found[0].lower()]
    return ""


def is_as_loud(line: str, level: str) -> bool:
    """Returns True for a line of this level or a louder one."""
    found = level_of(strip_colours(line))
    return bool(found) and LEVELS.index(found) >= LEVELS.index(level)
