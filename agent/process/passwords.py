"""Patterns for text that looks like a password. The agent applies them only through `agent.process.masking`. Pure."""

from __future__ import annotations

import re
from functools import lru_cache

HIDDEN = "•••"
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
_URL_KEY = re.compile(r"(?i)[?&;](?:[\w-]*(?:key|auth)|appid|code|jwt|pw)=([^&#]+)")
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


@lru_cache(1024)
def without_url_keys(url: str) -> str:
    """Returns a URL without the keys and tokens in its path and query. Cached, because each list of checks needs it."""
    return _URL_KEY.sub(hide, without_passwords(url))
