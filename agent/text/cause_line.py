"""Finds the line in a program's log that best explains why the program failed. Pure."""

import contextlib
import json
import re
from collections.abc import Iterable

from agent.text.log_levels import level_of, without_timestamp
from agent.text.masking import Masked, Source, mask
from agent.text.textfiles import strip_colours

LINES_READ = 200
"""Number of final log lines to search. A long stack trace may follow the line with the cause."""
LAST_MS = 10_000
"""Errors within this time of the log's end are preferred to earlier errors."""
CAUSE_CHARS = 1000
"""Length to which each line is truncated before it is examined."""
_UNCAUGHT_EXCEPTION = re.compile(
    r"^(?:Caused by: )?(?:[\w.$]+(?:Error|Exception)\b[^:]{0,40}|panic|fatal error): "
)
"""Matches the line with which Python, Java, Node and Go report an uncaught exception or a panic."""
_OS_ERROR = re.compile(
    r"already in use|no such file|permission denied|not permitted|no space left|read-only file|connection refused"
    r"|out of memory|cannot allocate|too many open|not a directory|is a directory|assign requested address",
    re.IGNORECASE,
)
_SPECIFIC_ERROR = re.compile(
    r"\b(?:syntax|unknown|invalid|illegal|unrecogni[sz]ed|unexpected|undefined|unsupported|malformed|missing|bad|corrupt\w*"
    r"|denied|duplicate|expected|must|can ?not|can't|could ?not|couldn't|unable|not (?:found|exist|allowed|valid|set)"
    r"|no such|no \w+ available)\b",
    re.IGNORECASE,
)
_GENERIC_ERROR = re.compile(r"\b(?:error|fatal|fail(?:ed|ure)?|exception|abort\w*)\b", re.IGNORECASE)
_NOISE = re.compile(r"^\s|^[^a-zA-Z]*$|^Traceback \(|^(?:The above exception|During handling of) ")
"""Matches continuation lines, lines without letters such as `^^^`, and traceback headings."""


def cause_line(lines: Iterable[tuple[float | None, Masked]]) -> Masked:
    """Returns the log line that best explains a failure, with secrets and passwords masked.

    `lines` are (time in milliseconds, text). The earliest line wins a tie. If no line looks like an error, the last
    line is returned.
    """
    texts = [(at_ms, _extract_message(line)) for at_ms, line in lines]
    candidates = [(at_ms, text) for at_ms, text in texts if not _NOISE.search(text)]
    if not candidates:
        candidates = [(at_ms, text) for at_ms, text in texts if text.strip()]
    if not candidates:
        return mask(Source.QUOTED_LOG, "")
    return mask(Source.QUOTED_LOG, _best_line(candidates))


def _best_line(candidates: list[tuple[float | None, str]]) -> str:
    """Returns the text with the highest score among (time, text) pairs, preferring recent lines."""
    end_ms, final = candidates[-1]
    # A line without a timestamp counts as recent.
    recent = [text for at_ms, text in candidates if not (end_ms and at_ms) or end_ms - at_ms <= LAST_MS]
    cause = max(recent, key=_score)
    if not _score(cause):
        cause = max((text for _, text in candidates), key=_score)
    # The final line may repeat the error with more detail.
    if not _score(cause) or cause.strip() in final:
        cause = final
    return cause.strip()


def looks_like_error(line: str) -> bool:
    return _score(line) > 0


def _extract_message(line: str) -> str:
    """Strips colours and the timestamp from a log line. A JSON line is reduced to its level, message and error."""
    line = strip_colours(line)
    with contextlib.suppress(ValueError, RecursionError):
        fields = json.loads(line) if line.startswith("{") else {}
        if "msg" in fields:
            line = ": ".join(str(fields[key]) for key in ("level", "msg", "error", "err") if fields.get(key))
    return without_timestamp(line[:CAUSE_CHARS])


def _score(text: str) -> int:
    """Rates how well a log line explains a failure. Returns 0 if the line doesn't look like an error."""
    level = level_of(text)
    if level in ("debug", "info"):
        return 0

    is_exception = bool(_UNCAUGHT_EXCEPTION.match(text))
    score = 0
    if is_exception or _OS_ERROR.search(text):
        score = 3
    elif _SPECIFIC_ERROR.search(text):
        score = 2
    if is_exception or level == "error" or _GENERIC_ERROR.search(text):
        score += 1
    # A warning ranks below every other line that has a score.
    return min(score, 1) if level == "warn" else 2 * score
