"""Small changes to a spec, which the CLI and the console share. Each can be repeated on a newer spec. Pure."""

import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Protocol
lazy from difflib import get_close_matches

from agent.protocol.ops.endpoint import PARAMETER_MARK, is_parameter_name
from agent.spec.parser import read_spec
from agent.spec.spec_file import CheckSpec, FleetSpec
from agent.text.masking import Source, mask
from discovery.errors import LocalError
from discovery.text import clean
from tui.model.spec.check_entries import Entry, UniqueNames, entry_text
from tui.model.spec.spec_document import SpecDocument

KEY_MIN_CHARS = 8
"""A shorter value, as in `?key=status`, is probably a word. As a secret, it would be masked in every log."""


class SpecEdit(Protocol):
    def change(self, document: SpecDocument, spec: FleetSpec) -> None:
        """Applies this edit to `document` in place. `spec` is the parsed form of the same document.

        Raises LocalError if the edit can't be applied to that spec.
        """

    def is_in(self, spec: FleetSpec) -> bool:
        """Returns True if the spec already has the result of this edit."""


def edited_text(text: str, spec: FleetSpec, edit: SpecEdit) -> str:
    """Returns the text after the edit; the identical text if there is nothing to change."""
    document = SpecDocument(text)
    before = document.text()
    edit.change(document, spec)
    after = document.text()
    return text if after == before else after


def parse_check(entry: Entry) -> CheckSpec:
    """Validates a new check entry. An error has no line number, because the entry doesn't come from a file."""
    try:
        return read_spec(entry_text(entry)).check[0]
    except LocalError as error:
        raise LocalError(re.sub(r"^line \d+: ", "", str(error))) from error


def split_url_keys(url: str) -> tuple[str, dict[str, str]]:
    """Splits credentials, such as `?apikey=…`, off a URL. Returns (URL without them, their values by parameter name)."""
    address, mark, query = url.partition("#")[0].partition("?")
    keys: dict[str, str] = {}
    others = []
    for parameter in query.split("&"):
        name, _, value = parameter.partition("=")
        is_key = mask(Source.CHECK_URL, f"?{parameter}") != f"?{parameter}"
        if is_key and len(value) >= KEY_MIN_CHARS and is_parameter_name(name) and name not in keys:
            keys[name] = value
        else:
            others.append(parameter)
    if not keys:
        return url, {}
    return address + (mark + "&".join(others) if others else ""), keys


def with_stored_keys(entry: Entry, taken: Iterable[str]) -> tuple[Entry, dict[str, bytes]]:
    """Moves the credentials in a check's URL to new secrets. Returns (updated check, secret values by name).

    `taken` has the names of the existing secrets.
    """
    url, keys = split_url_keys(str(entry.keys["url"]))
    unique = UniqueNames(taken)
    names = {parameter: unique.new(f"{entry.name} {parameter}") for parameter in keys}
    secrets = {PARAMETER_MARK + parameter: name for parameter, name in names.items()}
    values = {names[parameter]: value.encode() for parameter, value in keys.items()}
    return replace(entry, keys={**entry.keys, "url": url, "secrets": secrets}), values


@dataclass(frozen=True)
class AddChecks:
    entries: Sequence[Entry]

    def change(self, document: SpecDocument, spec: FleetSpec) -> None:
        taken = {check.name for check in spec.check}
        for entry in self.entries:
            if entry.name in taken:
                raise LocalError(
                    f"check {entry.name} already exists; choose another name, or change the check with `qd edit`"
                )
            document.append("check", {"name": entry.name, **entry.keys}, map(clean, entry.notes))

    def is_in(self, spec: FleetSpec) -> bool:
        return all(parse_check(entry) in spec.check for entry in self.entries)


@dataclass(frozen=True)
class RemoveCheck:
    name: str

    def change(self, document: SpecDocument, spec: FleetSpec) -> None:
        document.remove("check", _check_index(spec, self.name))

    def is_in(self, spec: FleetSpec) -> bool:
        return all(check.name != self.name for check in spec.check)


@dataclass(frozen=True)
class SetCheckEnabled:
    name: str
    enabled: bool

    def change(self, document: SpecDocument, spec: FleetSpec) -> None:
        index = _check_index(spec, self.name)
        if self.is_in(spec):
            return
        if self.enabled:
            document.reset_key("check", index, "enabled", True)
        else:
            document.set_key("check", index, "enabled", False)

    def is_in(self, spec: FleetSpec) -> bool:
        return any(check.name == self.name and check.enabled == self.enabled for check in spec.check)


@dataclass(frozen=True)
class Ignore:
    """A spec edit that adds names to an ignore list of a `[[host]]` entry, such as `ignore_disks`.

    Extends the entry that has the same host selector (`on`), or else adds an entry.
    """

    key: str
    names_by_selector: Mapping[str, Sequence[str]]
    """The empty selector stands for all hosts."""

    def change(self, document: SpecDocument, spec: FleetSpec) -> None:
        selectors = [entry.on for entry in spec.host]
        for on in self.names_by_selector:
            names = self._missing(spec, on)
            if not names:
                continue
            if on in selectors:
                document.extend_list("host", selectors.index(on), self.key, names)
            elif on:
                document.append("host", {"on": on, self.key: names})
            else:
                document.append("host", {self.key: names})

    def is_in(self, spec: FleetSpec) -> bool:
        return not any(self._missing(spec, on) for on in self.names_by_selector)

    def _missing(self, spec: FleetSpec, on: str) -> list[str]:
        entries = [entry for entry in spec.host if entry.on in ("", on)]
        listed = {name for entry in entries for name in getattr(entry, self.key) or ()}
        return [name for name in dict.fromkeys(self.names_by_selector[on]) if name not in listed]


def _check_index(spec: FleetSpec, name: str) -> int:
    names = [check.name for check in spec.check]
    if name in names:
        return names.index(name)
    similar = get_close_matches(name.lower(), names, n=1)
    hint = f"did you mean {similar[0]}?" if similar else "`qd checks` lists them"
    raise LocalError(f"{name}: no such check; {hint}")
