"""Finds the receivers that this node can notify: contacts in `config/contacts/`, one URL a line, and programs
on this host."""

from __future__ import annotations

import asyncio
import contextlib
import importlib.util
import os
import stat
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import NamedTuple

from agent.core.spec.alert_rules import ReceiverNeeds, is_url
from agent.core.spec.spec_file import AlertSpec
from agent.process.system.path_calls import find_program
from agent.process.system.textfiles import decode_text

FOLDER = "contacts"
URLS_MAX = 32
FILE_MAX_BYTES = 64 * 1024
CONCURRENT_MAX = 16
PROGRAM = "run"
"""Receiver name of an alert's own program."""


class ReceiverProblem(Exception):
    """Says why a receiver can't be notified from this node."""


class Receiver(NamedTuple):
    """Holds one URL or program. `name` may be shown to everybody; the URL of a contact is a secret."""

    name: str
    url: str = ""
    program: tuple[str, ...] = ()
    problem: str = ""
    """Reason why this node can't notify it."""

    @property
    def target(self) -> object:
        """Returns a value that is equal for receivers with another name but the same URL or program."""
        return self.program or self.url or self.name


def is_plain_json(url: str) -> bool:
    """Returns True for a `json://` URL without options, which needs no Apprise."""
    return url.lower().startswith("json://") and "?" not in url


def has_apprise() -> bool:
    """Returns True if `quarterdeck[alerts]` is installed. Doesn't import it."""
    return importlib.util.find_spec("apprise") is not None


async def _program_problem(program: str) -> str:
    try:
        return "" if await find_program(program) else f"{program}: not an executable program"
    except OSError as why:
        return str(why.strerror)


class Receivers:
    """Reads the contacts of one home whenever they are needed, so that a correction counts at once. `ban`: the reason
    why this host notifies nobody, if it doesn't."""

    def __init__(self, config: Path, ban: str = "") -> None:
        self._ban = ban
        self.folder = config / FOLDER
        self.slots = asyncio.Semaphore(CONCURRENT_MAX)
        """Limits the notifications that are sent at once."""
        self.program_problems: dict[str, str] = {}
        """Result of the last `look_for_programs`, by program."""

    async def look_for_programs(self, needs: Iterable[ReceiverNeeds]) -> None:
        """Finds out which of the needed programs this host has."""
        programs = {each.program for each in needs if each.program}
        self.program_problems = {program: await _program_problem(program) for program in programs}

    def urls(self, name: str) -> list[str]:
        """Returns the URLs of a contact. Raises ReceiverProblem if its file is missing or empty."""
        path = self.folder / name
        try:
            if not stat.S_ISREG(path.stat().st_mode):
                raise ReceiverProblem(f"contact {name}: not a regular file")
            with path.open("rb") as file:
                text = decode_text(file.read(FILE_MAX_BYTES), "replace")
        except OSError as why:
            raise ReceiverProblem(f"contact {name}: {(why.strerror or str(why)).lower()}") from why
        lines = [line.strip() for line in text.splitlines()]
        urls = [line for line in lines if line and not line.startswith("#")][:URLS_MAX]
        if not urls:
            raise ReceiverProblem(f"contact {name}: its file has no URL")
        return urls

    def missing(self, needs: ReceiverNeeds) -> str:
        """Returns what this node lacks for these needs; empty if it lacks nothing. A program counts as present until
        `look_for_programs` has missed it."""
        return self._missing(needs, self.program_problems.get(needs.program or "", ""))

    async def missing_now(self, needs: ReceiverNeeds) -> str:
        """Returns the same as `missing` after a new look for the program."""
        return self._missing(needs, await _program_problem(needs.program) if needs.program else "")

    def _missing(self, needs: ReceiverNeeds, program_problem: str) -> str:
        if self._ban:
            return self._ban
        try:
            urls = [url for name in needs.contacts for url in self.urls(name)]
        except ReceiverProblem as why:
            return str(why)
        if program_problem:
            return program_problem
        if (needs.apprise or not all(map(is_plain_json, urls))) and not has_apprise():
            return "Apprise is not installed (quarterdeck[alerts])"
        return ""

    def receivers_for(self, alert: AlertSpec) -> Iterator[Receiver]:
        """Yields each receiver of an alert."""
        for receiver in self._listed(alert):
            yield Receiver(receiver.name, problem=self._ban) if self._ban else receiver

    def _listed(self, alert: AlertSpec) -> Iterator[Receiver]:
        for to in alert.to:
            if is_url(to):
                yield Receiver(to, to)
                continue
            try:
                urls = self.urls(to)
            except ReceiverProblem as why:
                yield Receiver(to, problem=str(why))
                continue
            for number, url in enumerate(urls, 1):
                yield Receiver(to if len(urls) == 1 else f"{to} {number}", url)
        if alert.run:
            yield Receiver(PROGRAM, program=tuple(alert.run))

    def readable_by_others(self) -> list[Path]:
        """Lists contact files that other users of this host can read. They may hold passwords."""
        found = []
        with contextlib.suppress(OSError):
            for path in sorted(self.folder.iterdir()):
                if path.is_file() and stat.S_IMODE(path.stat().st_mode) & 0o077:
                    found.append(path)
        return found

    def fingerprint(self) -> tuple[object, ...]:
        """Returns a value that changes whenever a contact file does."""
        found: list[object] = []
        try:
            with os.scandir(self.folder) as entries:
                for entry in entries:
                    known = entry.stat()
                    found.append((entry.name, known.st_mtime_ns, known.st_size, known.st_mode))
        except OSError:
            return ()
        return tuple(sorted(found, key=str))
