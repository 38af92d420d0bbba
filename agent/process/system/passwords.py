"""Takes secrets out of text: known values, and what looks like a password. Pure."""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterable
from urllib.parse import quote

HIDDEN = "•••"
LEAST_CHARS = 4
"""A shorter secret is not masked: it would match in other words, too."""
WORDS = r"pass(?:word|wd|phrase)?|pwd|secret|token|api[-_]?key|access[-_]?key|private[-_]?key|credentials?"
_VALUE = r"""("[^"]*"|'[^']*'|[^\s,;&]+)"""
_REST = r"""([^\s"']+)"""
FORMS = tuple(
    re.compile(form)
    for form in (
        # postgres://me:PASSWORD@db, but not http://host:80/@me
        r"""(?:https?://[^\s/:@\[]*:(?!\d+/)|(?<!http)(?<!https)://[^\s/:@\[]*:)([^\s"']+)@""",
        r"://([\w.~-]{20,})@",
        # The path of a webhook is its password.
        rf"""(?i)https?://(?:[^\s/]*(?:hook|hc-ping|telegram)[^\s/]*|[^\s"']{{1,200}}?/(?:web)?hooks?)/{_REST}""",
        r"/(?:ping|api/push)/([\w-]{10,})",
        r"""(?i)[?&](?:key|sig|[\w-]*signature)=([^\s"'&]+)""",
        r"\b(?:Bearer|Basic|Authorization: \w+)\s+([A-Za-z0-9._~+/=-]{8,})",
        # password=…, token: …, --api-key …
        rf"""(?i)(?:{WORDS})[\w-]{{0,64}}["']?\s*(?:=|:\s)\s*{_VALUE}""",
        rf"(?i)-[\w-]{{0,64}}(?:{WORDS})[\w-]{{0,64}}\s+(?!-){_VALUE}",
        # curl -u me:PASSWORD, but not docker's -u 1000:1000
        rf"""(?<!\S)(?:-[uU]|--(?:proxy-)?user|--auth)[ =]?["']?[^\s:%]+[:%](?!\d+(?!\S)|//){_REST}""",
        # -pPASSWORD, but not -p8080 or -print
        rf"(?<!\S)-p(?![\d:.]+(?:/\w+)?(?!\S)|[a-z-]*(?:=|(?!\S))){_REST}",
        rf"\b(?:mysql|mariadb)[\w-]*(?: [^|;&]{{0,200}}?)? -p{_VALUE}",
        rf"\b(?:sshpass|mongo\w*|(?:docker|podman) login)(?: [^|;&]{{0,200}}?)? -p ?{_VALUE}",
        rf"\b(?:redis|valkey)-cli(?: [^|;&]{{0,200}}?)? -a {_VALUE}",
        rf"\b(?:mosquitto_\w+|ipmitool)(?: [^|;&]{{0,200}}?)? -P {_VALUE}",
        # Tokens of GitHub, GitLab, Slack, Stripe and AWS, and JWTs
        r"\b((?:gh[pousr]_|github_pat_|glpat-|xox[a-z]-|sk_live_|AKIA)[\w-]{16,}|eyJ[\w-]{8,}\.[\w-]+\.[\w-]+)",
    )
)
"""Ways to write a secret in a text. The only group of each is the secret."""
_BEFORE_PROSE = re.compile(r"(?::|Bearer|Basic)\s+\Z")
_PROSE = re.compile(r"[A-Za-z][a-z']*[.:]?|\d{1,3}")


def hide(found: re.Match[str]) -> str:
    """Returns a match without its first group."""
    text = found.string
    return text[found.start() : found.start(1)] + HIDDEN + text[found.end(1) : found.end()]


def without_passwords(line: str) -> str:
    """Returns a line of output without what looks like a password. A plain word stays where it may tell the cause of a
    failure, as in `invalid token: expired`."""

    def hide_unless_prose(found: re.Match[str]) -> str:
        is_prose = _PROSE.fullmatch(found[1]) and _BEFORE_PROSE.search(
            found.string, found.start(), found.start(1)
        )
        return found[0] if is_prose else hide(found)

    for form in FORMS:
        line = form.sub(hide_unless_prose, line)
    return line


def masker(secrets: Iterable[str]) -> Callable[[str], str]:
    """Returns a function that masks each line of these values in a text, also as a URL or JSON has it."""
    lines = {line.strip() for secret in secrets for line in secret.splitlines()}
    lines |= {line.partition(" ")[2] for line in lines if line.startswith(("Bearer ", "Basic "))}
    lines = {line for line in lines if len(line) >= LEAST_CHARS}
    forms = {form for line in lines for form in (line, quote(line, safe=""), json.dumps(line)[1:-1])}
    pattern = re.compile("|".join(map(re.escape, sorted(forms, key=len, reverse=True))) or "(?!)")
    return lambda text: pattern.sub(HIDDEN, text)
