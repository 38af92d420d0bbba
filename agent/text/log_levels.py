"""Detects the severity level of a log line, and its timestamp."""

import re

from agent.text.textfiles import strip_colours

LEVEL_CHARS = 160
"""Number of characters at the start of a line in which its level is searched."""

LEVELS = ("debug", "info", "warn", "error")
"""The log levels, in order of increasing severity."""
_LEVEL_BY_KEYWORD = {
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
_KEYWORDS = "|".join(sorted(_LEVEL_BY_KEYWORD, key=len, reverse=True))
_UPPERCASE_LEVEL = re.compile(rf"(?<![A-Za-z_])(?:{_KEYWORDS.upper()})(?![A-Za-z_])")
"""Matches an uppercase level at any position. A lowercase level counts only as a prefix or a named field."""
_LEVEL_FIELD = re.compile(rf"""\b(?:level|lvl|severity)["']?\s*[=:]\s*["']?({_KEYWORDS})\b""", re.IGNORECASE)
_LEADING_LEVEL = re.compile(rf"^[\W\d_TZ]*({_KEYWORDS})\b\s*(?:[:\]\)|(]|most recent|error:)", re.IGNORECASE)
_APACHE_LEVEL = re.compile(rf"\] \[\w*:({_KEYWORDS})\]")
_PRIORITY = re.compile(r"^<([0-7])>")
_LEVEL_BY_PRIORITY = ("error", "error", "error", "error", "warn", "info", "info", "debug")
_TIMESTAMP = re.compile(
    r"^\[?(?:\d{4}[-/]\d\d[-/]\d\d|\d\d-\w{3}-\d{4})[ T]\d\d:\d\d:\d\d[.,\d]*(?:Z| UTC| GMT| ?[-+][\d:]{4,5})?[\]|]? +"
    r"|^\[\w{3} \w{3} \d\d [\d:.]+ \d{4}\] "  # Apache
    r"|^\d+:[A-Z] \d\d \w{3} \d{4} [\d:.]+ [#*] (?:Warning: )?"  # Redis, which calls fatal errors warnings
    r"|^[A-Z][a-z]{2} [ \d]\d \d\d:\d\d:\d\d "  # syslog
    r'|\[\d\d/\w{3}/\d{4}(?::\d\d){3} [-+]\d{4}\] (?=")'  # access logs, after the client and the user
)


def without_timestamp(line: str) -> str:
    return _TIMESTAMP.sub("", line, 1)


def level_of(text: str) -> str:
    """Returns the level of a log line: `debug`, `info`, `warn` or `error`, or "" if it has none."""
    start = text[:LEVEL_CHARS]
    if match := _PRIORITY.match(start):
        return _LEVEL_BY_PRIORITY[int(match[1])]
    if match := _LEVEL_FIELD.search(start) or _LEADING_LEVEL.match(start) or _APACHE_LEVEL.search(start):
        return _LEVEL_BY_KEYWORD[match[1].lower()]
    if match := _UPPERCASE_LEVEL.search(start):
        return _LEVEL_BY_KEYWORD[match[0].lower()]
    return ""


def has_min_level(line: str, level: str) -> bool:
    """Returns True if the line's level is `level` or more severe."""
    line_level = level_of(strip_colours(line))
    return bool(line_level) and LEVELS.index(line_level) >= LEVELS.index(level)
