"""Converts imported monitors into the text of a spec.

The same rules apply to every tool: passwords are never printed, names are unique, and a check that can't work like its
original monitor is commented out.
"""

import hashlib
import logging
import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace

import msgspec

from agent.protocol.ops.endpoint import is_header_value
from agent.protocol.ops.secret_args import VALUE_MAX_BYTES
from agent.spec.check_rules import TOKEN
from agent.spec.parser import ENTRIES_MAX, SPEC_MAX_BYTES, read_spec
from agent.spec.spec_file import CheckSpec
from agent.text.passwords import TEXT_MAX, masked_text, masked_url
from agent.text.safe_text import shorten
from discovery.errors import LocalError
from tui.model.importing.monitor import Monitor, Source
from tui.model.importing.targets import MeshTargets, adapt_target
from tui.model.spec.check_entries import Entry, UniqueNames, Value, entry_text, spec_text

logger = logging.getLogger(__name__)


TITLE_MAX = 150
NOTE_MAX = 300
RESPONSE_BODY_NOTE = (
    "A check reads a page only for `contains` or `absent`, and then its first MiB. "
    "Without these, a page that stalls after its headers is up."
)
SECRET_STEM_MAX = 50
NO_MESH = MeshTargets()
_NUMBER_SUFFIX = re.compile(r"(-\d+)+$")
"""The suffix that makes a name unique."""


@dataclass(frozen=True)
class Secret:
    """A secret that an imported check refers to by name, such as a header value or a heartbeat token."""

    name: str
    meaning: str
    value: bytes | None
    """None if the file has no value that can be used."""


@dataclass(frozen=True)
class Conversion:
    text: str
    """The spec, with its comments."""
    remarks: Sequence[str]
    """The comments that say what isn't carried over, each with the title of its monitor."""
    secrets: Sequence[Secret]
    enabled_count: int
    """The number of entries that aren't commented out."""
    present: int
    """The number of monitors that the active spec has already."""


@dataclass(frozen=True)
class _Converted:
    """The check entry and secrets for one monitor. Passwords in `title` are masked."""

    title: str
    entry: Entry
    secrets: Sequence[Secret]
    imported_as: str = ""
    """The name of the active check that stands for this monitor, if there is one."""

    def entry_with_notes(self) -> Entry:
        needs = [f"secret {secret.name}: {secret.meaning}" for secret in self.secrets]
        return replace(self.entry, notes=[f"From: {self.title}", *self.entry.notes, *needs])

    def remarks(self) -> Iterator[str]:
        if self.imported_as:
            yield f"{self.title}: skipped: already imported as check {self.imported_as}"
            return
        yield from (f"{self.title}: {note}" for note in self.entry.notes)
        if self.entry.off:
            yield f"{self.title}: {'commented out' if self.entry.keys else 'left out'}: {self.entry.off}"


class _SecretNames:
    """Generates secret names that end in a checksum of the secret's URL or token.

    Importing a file again therefore gives the same names, while monitors that only share a title never share a secret.
    """

    def __init__(self) -> None:
        self._names = UniqueNames()

    def new(self, base_name: str, purpose: str) -> str:
        checksum = hashlib.sha256(purpose.encode(errors="replace")).hexdigest()[:5]
        return self._names.new(f"{UniqueNames().new(base_name)[:SECRET_STEM_MAX]} {checksum}")


def convert(
    source: Source, active_checks: Sequence[CheckSpec] = (), mesh: MeshTargets = NO_MESH
) -> Conversion:
    """Converts another tool's monitors into `[[check]]` entries, skipping those already in `active_checks`.

    Adds remarks to each monitor's `notes`, and reasons why it can't be imported to its `obstacles`. Raises LocalError if the
    checks exceed the limits of a spec.
    """
    names = UniqueNames(check.name for check in active_checks)
    secret_names = _SecretNames()
    converted = [_convert_monitor(monitor, names, secret_names, mesh) for monitor in source.monitors]
    converted = list(_mark_imported(converted, active_checks))
    entries = [each.entry_with_notes() for each in converted if not each.imported_as]
    notes = list(source.notes)
    if any(str(entry.keys.get("url")).startswith("http") for entry in entries):
        notes.append(RESPONSE_BODY_NOTE)

    remarks: list[str] = []
    skipped: list[str] = []
    secrets: list[Secret] = []
    for each in converted:
        remarks += each.remarks()
        secrets += each.secrets
        if each.imported_as:
            logger.debug("skipping a monitor that was already imported as check %s", each.imported_as)
            skipped += each.remarks()

    text = spec_text([Entry("", {}, [*notes, *skipped]), *entries])
    if len(text.encode()) > SPEC_MAX_BYTES or len(entries) > ENTRIES_MAX:
        limit = f"{ENTRIES_MAX} checks and {SPEC_MAX_BYTES // 1024} KiB"
        raise LocalError(f"its {len(entries)} monitors don't fit into a spec; the limit is {limit}")
    return Conversion(
        text,
        remarks=[*remarks, *notes],
        secrets=secrets,
        enabled_count=sum(not entry.off for entry in entries),
        present=len(converted) - len(entries),
    )


def _convert_monitor(
    monitor: Monitor, names: UniqueNames, secret_names: _SecretNames, mesh: MeshTargets
) -> _Converted:
    """Converts one imported monitor into a `[[check]]` entry, and the secrets that the entry refers to by name.

    If the check can't work, the entry's `off` has the reasons, and the entry is written as a comment.
    """
    title = re.sub(r"\w+://\S+", lambda url: masked_url(url[0]), monitor.title[:TEXT_MAX])[:TITLE_MAX]
    keys = _masked_keys(monitor)  # the check's settings; empty if no check is possible
    # A title in a non-Latin script has no characters that a name may contain, so the URL is used instead.
    base_name = title if re.search("[A-Za-z0-9]", title) else str(keys.get("url", title)).split("://", 1)[-1]
    name = names.new(base_name)
    secrets = []

    def add_secret(suffix: str, checksum_input: str, description: str, value: bytes | None) -> str:
        """Adds a secret, and returns its generated name. `value` is None if the file has no valid value."""
        secrets.append(Secret(secret_names.new(f"{base_name} {suffix}", checksum_input), description, value))
        return secrets[-1].name

    if "heartbeat" in keys:
        # A heartbeat check receives pings, which carry a secret token.
        token = (monitor.token or "").encode(errors="replace")
        valid_token = token if TOKEN.fullmatch(token) else None
        meaning = "its token (10 to 64 letters, digits, - and _)"
        keys["token"] = add_secret(
            "ping",
            valid_token.decode() if valid_token else UniqueNames().new(base_name),
            meaning,
            valid_token,
        )
    elif keys:
        url = str(keys["url"])
        # Other checks probe a URL, and may send secret headers.
        adapt_target(monitor, keys, mesh)
        if monitor.secret_headers:
            keys["secrets"] = {
                header: add_secret(
                    header, f"{header} {url}", f"its header {header}", _valid_header_value(value)
                )
                for header, value in monitor.secret_headers.items()
            }
    entry = Entry(name, keys, [shorten(note[:TEXT_MAX], NOTE_MAX) for note in monitor.notes if keys])
    reasons = dict.fromkeys(monitor.obstacles or _validation_errors(entry))
    off = "; ".join(shorten(reason[:TEXT_MAX], NOTE_MAX) for reason in reasons)
    return _Converted(title, replace(entry, off=off), secrets)


def _masked_keys(monitor: Monitor) -> dict[str, Value]:
    """Returns the check's keys with credentials masked, `url` first and `status` last; empty if no check is possible."""
    if not monitor.keys.keys() & {"url", "heartbeat"}:
        return {}
    keys = dict(sorted(monitor.keys.items(), key=lambda pair: {"url": 0, "status": 2}.get(pair[0], 1)))
    for key, value in keys.items():
        if isinstance(value, str) and len(value) > TEXT_MAX:
            monitor.obstacles.append(f"its `{key}` is longer than 8 KiB")
            return {}
    for key, mask in (("url", masked_url), ("body", masked_text)):
        if key not in keys:
            continue
        masked = mask(str(keys[key]))
        if masked != keys[key]:
            keys[key] = masked
            monitor.obstacles.append(
                f"its `{key}` seems to contain a password, key or token, which every node could read"
            )
    return keys


def _valid_header_value(value: str | None) -> bytes | None:
    data = (value or "").encode(errors="replace")
    return data if 0 < len(data) <= VALUE_MAX_BYTES and is_header_value(data) else None


def _mark_imported(
    converted: Sequence[_Converted], active_checks: Sequence[CheckSpec]
) -> Iterator[_Converted]:
    """Yields the converted monitors, with `imported_as` set if an earlier import already created their check.

    Each of `active_checks` is matched with at most one monitor.
    """
    unclaimed: dict[tuple[object, ...], list[CheckSpec]] = {}
    for check in active_checks:
        unclaimed.setdefault(_request_of(check), []).append(check)
    for each in converted:
        if each.entry.off or not active_checks:
            yield each
            continue
        wanted = read_spec(entry_text(each.entry)).check[0]
        candidates = unclaimed.get(_request_of(wanted), [])
        existing = next((check for check in candidates if _is_same_monitor(check, wanted)), None)
        if existing is None:
            yield each
        else:
            candidates.remove(existing)
            yield replace(each, imported_as=existing.name)


def _request_of(check: CheckSpec) -> tuple[object, ...]:
    """Returns the settings that determine what a check tests, such as its URL and method, for comparing checks."""
    host_header = check.headers.get("Host")
    return check.token, check.url, host_header, check.method, check.body, check.contains, check.absent


def _is_same_monitor(existing: CheckSpec, wanted: CheckSpec) -> bool:
    """Returns True if `existing` seems to be an earlier import of the monitor that `wanted` was converted from.

    The caller must already have verified that both checks test the same thing. The user may have renamed `existing` or
    changed its other settings since the import.
    """
    is_only_renamed = existing == msgspec.structs.replace(wanted, name=existing.name)
    has_same_name = _NUMBER_SUFFIX.sub("", existing.name) == _NUMBER_SUFFIX.sub("", wanted.name)
    return wanted.token is not None or is_only_renamed or has_same_name


def _validation_errors(entry: Entry) -> Iterator[str]:
    """Yields the error with which `qd apply` would refuse this check entry, or nothing if the entry is valid."""
    try:
        read_spec(entry_text(entry))
    except LocalError as error:
        yield str(error).split(f"check {entry.name}: ", 1)[-1]
