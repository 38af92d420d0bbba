"""Picks from the end of a program's log the line that says why it failed. Pure."""

from __future__ import annotations

import contextlib
import json
import re
from collections.abc import Iterable

from agent.process.masking import Masked, Source, mask
from agent.process.system.log_levels import level_of
from agent.process.system.textfiles import strip_colours

LINES_READ = 200
"""Lines that are searched: a stack trace stands behind its cause."""
LAST_MS = 10_000
"""The last moments of a log. An error before them counts only if they have none."""
CAUSE_CHARS = 1000
"""Characters of a line that are read."""
_TIME = re.compile(
    r"^\[?(?:\d{4}[-/]\d\d[-/]\d\d|\d\d-\w{3}-\d{4})[ T]\d\d:\d\d:\d\d[.,\d]*(?:Z| UTC| ?[-+][\d:]{4,5})?[\]|]? +"
)
_THROWN = re.compile(r"^(?:Caused by: )?(?:[\w.$]+(?:Error|Exception)\b[^:]{0,40}|panic|fatal error): ")
"""How Python, Java, Node and Go name what has ended a program."""
_OF_SYSTEM = re.compile(
    r"already in use|no such file|permission denied|not permitted|no space left|read-only file|connection refused"
    r"|out of memory|cannot allocate|too many open|not a directory|is a directory|assign requested address",
    re.IGNORECASE,
)
_WHAT_IS_WRONG = re.compile(
    r"\b(?:syntax|unknown|invalid|illegal|unrecogni[sz]ed|unexpected|undefined|unsupported|malformed|missing|bad|corrupt\w*"
    r"|denied|duplicate|expected|must|can ?not|can't|could ?not|couldn't|unable|not (?:found|exist|allowed|valid|set)"
    r"|no such|no \w+ available)\b",
    re.IGNORECASE,
)
_FAILURE = re.compile(r"\b(?:error|fatal|fail(?:ed|ure)?|exception|abort\w*)\b", re.IGNORECASE)
_NO_CAUSE = re.compile(r"^\s|^[^a-zA-Z]*$|^Traceback \(|^(?:The above exception|During handling of) ")
"""Lines that continue another one, only point, or announce a trace."""


def cause_line(lines: Iterable[tuple[float | None, Masked]]) -> Masked:
    """Returns the first of the lines that say most about a fault, or else the last line. Each comes with its time.
    Secrets and passwords in it are masked."""
    texts = [(at_ms, _message(line)) for at_ms, line in lines]
    told = [each for each in texts if not _NO_CAUSE.search(each[1])] or [
        each for each in texts if each[1].strip()
    ]
    if not told:
        return mask(Source.QUOTED_LOG, "")
    end_ms = told[-1][0]
    last = [(at_ms, text) for at_ms, text in told if not (end_ms and at_ms) or end_ms - at_ms <= LAST_MS]
    best = (max((text for _, text in some), key=_weight) for some in (last, told))
    final = told[-1][1].strip()
    cause = next(filter(_weight, best), final).strip()
    # a program's last words may repeat an error, and say more
    return mask(Source.QUOTED_LOG, final if cause in final else cause)


def names_a_fault(line: str) -> bool:
    return _weight(line) > 0


def _message(line: str) -> str:
    """Returns a line without colours and time; of one in JSON its level, message and error."""
    line = strip_colours(line)
    with contextlib.suppress(ValueError, RecursionError):
        if line.startswith("{") and "msg" in (fields := json.loads(line)):
            line = ": ".join(str(fields[key]) for key in ("level", "msg", "error", "err") if fields.get(key))
    return _TIME.sub("", line[:CAUSE_CHARS])


def _weight(text: str) -> int:
    """Returns how much a line says about a fault; 0 for nothing."""
    level = level_of(text)
    if level in ("debug", "info"):
        return 0
    is_failure = level == "error" or bool(_FAILURE.search(text))
    weight = 3 * bool(_OF_SYSTEM.search(text)) or 2 * bool(_WHAT_IS_WRONG.search(text))
    weight = max(weight, 3 * bool(_THROWN.match(text))) + (is_failure or bool(_THROWN.match(text)))
    return min(weight, 1) if level == "warn" else 2 * weight
