"""Finds and masks what looks like a password, in lines, URLs and documents. Pure.

The agent calls this module only through `agent.text.masking`. The client calls it for incident files and `qd import`.
"""

import re
import shlex
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import lru_cache
from itertools import pairwise
from typing import Any

from agent.text import HIDDEN, SECRET_MIN_CHARS

RANDOM_CHARS = 12
"""Length from which a value with letters and digits counts as a secret, whatever its name."""
TEXT_MAX = 8192
"""Maximum length of a monitor's URL or body. No valid one is longer, so the excess is cut off."""
WORDS = r"pass(?:word|wd|phrase)?|pwd|secret|token|api[-_]?key|access[-_]?key|private[-_]?key|credentials?"
_VALUE = r"""("[^"]*"|'[^']*'|[^\s,;&]+)"""
_REST = r"""([^\s"']+)"""
FORMS = tuple(
    re.compile(pattern)
    for pattern in (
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
"""Patterns that match a secret in a text. The only capture group of each pattern is the secret."""
_URL_KEY = re.compile(r"(?i)[?&;](?:[\w-]*(?:key|auth)|appid|code|jwt|pw)=([^&#]+)")
_BEFORE_PROSE = re.compile(r"(?::|Bearer|Basic)\s+\Z")
_PROSE = re.compile(r"[A-Za-z][a-z']*[.:]?|\d{1,3}")

# Only the client needs these patterns, so they are compiled at first use.
_SECRET_NAME = rf"(?i)(?:{WORDS}|hook|(?<![a-z])(?:auth|key|dsn|pw))(?![a-z])"
_KEY_NAME = r"(?i)(key|appid|session_?(id)?|jwt)$"
_NAMED_VALUE = (  # name=value, "name": "value", <name>value
    r"""(?<![\w-])([\w-]{1,64})(?=(?:\]|%5D|\\?["'])?\s{0,9}[=:>]=?\s{0,9}"""
    r"""(?:\\?"((?:[^"\\]|\\.)*)"|'([^']*)'|([^\s,&<{}"']+)))"""
)
_PUSH_TOKEN_OR_UUID = r"(?i)(?<=/api/push/)[\w-]+|[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}"


def hide(match: re.Match[str]) -> str:
    """Returns the matched text, with the first capture group replaced by HIDDEN."""
    text = match.string
    return text[match.start() : match.start(1)] + HIDDEN + text[match.end(1) : match.end()]


def _hide_all(text: str, patterns: Iterable[re.Pattern[str]]) -> str:
    for pattern in patterns:
        text = pattern.sub(hide, text)
    return text


def without_passwords(line: str) -> str:
    """Masks everything in a line that looks like a password.

    An ordinary word is kept where it may explain a failure, as in `invalid token: expired`.
    """

    def hide_unless_prose(match: re.Match[str]) -> str:
        is_prose = _PROSE.fullmatch(match[1]) and _BEFORE_PROSE.search(
            match.string, match.start(), match.start(1)
        )
        return match[0] if is_prose else hide(match)

    for pattern in FORMS:
        line = pattern.sub(hide_unless_prose, line)
    return line


@lru_cache(1024)
def without_url_keys(url: str) -> str:
    """Masks the keys and tokens in a URL. Cached, because every listing of checks masks the same URLs."""
    return _URL_KEY.sub(hide, without_passwords(url))


def is_secret(name: str, value: str) -> bool:
    """Returns True if a variable's name suggests a secret, or if its value looks like a credential or a random token."""
    if re.search(_SECRET_NAME, name) or any(pattern.search(value) for pattern in FORMS[:2]):
        return True
    # Of a URL, only the path and the query are examined.
    segments = re.split("[/?&]", value)[3:] if "://" in value else [value]
    return any(
        len(segment) >= RANDOM_CHARS and re.fullmatch(r"(?=.*[A-Za-z])(?=.*\d)[\w+=.~-]+", segment)
        for segment in segments
    )


def embedded_secrets(value: object) -> Iterator[str]:
    """Searches a JSON-like value recursively, and yields the credentials in its strings and command lines."""
    if isinstance(value, str):
        # Each pattern in FORMS captures a credential in its first group.
        yield from (match[1].strip("\"'") for pattern in FORMS for match in pattern.finditer(value))
    elif isinstance(value, Mapping):
        for item in value.values():
            yield from embedded_secrets(item)
    elif isinstance(value, list | tuple):
        for item in value:
            yield from embedded_secrets(item)
        if all(isinstance(argument, str) for argument in value):
            # The list may be a command line, in which a secret follows its option, as in `--password VALUE`.
            yield from embedded_secrets(shlex.join(value))
            for flag, argument in pairwise(value):
                if re.fullmatch(r"-[\w-]+", flag) and is_secret(flag, "") and not argument.startswith("-"):
                    yield argument


def maskable_values(values: Iterable[str]) -> set[str]:
    """Returns the values that are worth masking, which excludes short ones and literals such as `true`."""
    literals = ("true", "false", "none", "null")
    return {value for value in values if len(value) >= SECRET_MIN_CHARS and value.lower() not in literals}


def document_masker(secrets: Iterable[str]) -> Callable[[Any], Any]:
    """Returns a function that copies a document, masking the given secrets and anything that looks like a password."""
    # Try long secrets first, so that a secret that begins with a shorter one is masked completely.
    longest_first = sorted(secrets, key=len, reverse=True)
    patterns = (
        (re.compile(f"({'|'.join(map(re.escape, longest_first))})"), *FORMS) if longest_first else FORMS
    )

    def mask(value: Any) -> Any:
        """Returns a copy of a JSON-like value in which all secrets are replaced with HIDDEN."""
        if isinstance(value, str) and len(value) >= SECRET_MIN_CHARS:
            return _hide_all(value, patterns)
        if isinstance(value, Mapping):
            return {key: mask(item) for key, item in value.items()}
        if isinstance(value, list | tuple):
            if value and all(isinstance(word, str) for word in value):
                # The list may be a command line, in which only the preceding option identifies a secret.
                for secret in maskable_values(embedded_secrets(value)):
                    value = [word.replace(secret, HIDDEN) for word in value]
            return [mask(item) for item in value]
        return value

    return mask


def masked_text(text: str) -> str:
    """Masks the values in a text that look like random tokens, or that are assigned to a name such as `password`."""
    text = text[:TEXT_MAX]
    spans = [match.span() for match in re.finditer(_PUSH_TOKEN_OR_UUID, text)]
    spans += [match.span() for match in re.finditer(r"(?a)[\w-]{16,}", text) if _is_random(match[0])]
    for match in re.finditer(_NAMED_VALUE, text):
        name = match[1]
        group = match.lastindex or 0  # Each style of quoting captures the value in a different group.
        value = match[group]
        is_credential = re.search(_KEY_NAME, name) or is_secret(name, value if value.isalnum() else "")
        if is_credential and value not in ("", "true", "false", "null"):
            spans.append(match.span(group))

    parts = []
    position = 0
    for start, end in sorted(spans):
        if start >= position:
            parts += [text[position:start], HIDDEN]
        position = max(position, end)
    return _hide_all("".join(parts) + text[position:], FORMS)


def _is_random(word: str) -> bool:
    """Returns True for hex or base64, and False for words and numbers joined by dashes."""
    mixed = [part for part in re.split("[-_]", word) if part and not part.isalpha() and not part.isdigit()]
    return sum(map(len, mixed)) >= RANDOM_CHARS


def masked_url(url: str) -> str:
    """Returns a URL without its login, and without secrets in its path and query."""
    # A password may hold any character, but the `@` of http://host:80/@me is part of the path.
    url = re.sub(r"^(\w+://)?(?:[^/?#]*|[^/?#:\[]*:(?!//|\d*[/?#]).*)@", rf"\1{HIDDEN}@", url[:TEXT_MAX])
    origin, rest = re.split(r"(?<![:/])(?=[/?#])|\Z", url, maxsplit=1)
    if origin.startswith("dns://"):
        return url
    return _hide_all(origin + masked_text(rest), FORMS)
