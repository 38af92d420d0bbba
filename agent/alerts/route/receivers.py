"""Resolves contact names to the URLs and programs that this node can notify.

Contacts are stored in the mesh, or in files in `config/contacts/` with one URL per line. A file overrides a stored
contact with the same name.
"""

import asyncio
import logging
import os
import stat
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import NamedTuple

from agent.alerts.records.send_attempt import SendFailure
from agent.alerts.route.contact_results import ContactResult, ContactResults
from agent.chain.admin.secrets import Contact
from agent.secrets.contact_url import INCIDENT_SERVICES, url_problem
from agent.secrets.secret_store import SecretStore
from agent.spec.alert_rules import AlertRule, ReceiverNeeds, is_url
from agent.system.files.path_calls import find_program
from agent.text.textfiles import decode_text
from discovery.error_log import log_and_ignore

logger = logging.getLogger(__name__)

FOLDER = "contacts"
URLS_MAX = 32
FILE_MAX_BYTES = 64 * 1024
CONCURRENT_MAX = 16
PROGRAM = "run"
"""The receiver name that stands for the program in a rule's `run`."""


class ReceiverProblem(Exception):
    """Raised when a receiver can't be notified from this node. The attributes are those of `SendFailure`."""

    def __init__(self, failure: SendFailure | str) -> None:
        failure = SendFailure(failure) if isinstance(failure, str) else failure
        super().__init__(failure.text)
        self.failure = failure
        self.status = failure.status
        self.retry_after_s = failure.retry_after_s
        self.unreached = failure.unreached
        self.never_connected = failure.never_connected
        self.bad_url = failure.bad_url


class Receiver(NamedTuple):
    """A destination for notifications: one URL or program. `name` is safe to show, but a contact's URL is a secret."""

    name: str
    url: str = ""
    program: tuple[str, ...] = ()
    problem: str = ""
    """The reason why this node can't notify the receiver; empty if the receiver is usable."""
    contact: str = ""
    """Name of the stored contact that the receiver belongs to, if any."""
    is_ping: bool = False
    """True for a heartbeat URL, which is requested regularly and gets no notifications."""
    done: tuple[str, ...] = ()
    """Hashes of the URL's recipients that a retry skips (`SendFailure.done`)."""
    is_confined: bool = False
    """True on a read-only host, which the URL's service must not change."""

    @property
    def target(self) -> object:
        """The receiver's program or URL, or else its name. Used to detect receivers with the same destination."""
        return self.program or self.url or self.name

    @property
    def contact_name(self) -> str | None:
        """Name of the receiver's stored contact or contact file; None for a program, or a URL in the spec."""
        return None if self.program or self.url == self.name else self.name.partition(" ")[0]

    @property
    def log_name(self) -> str:
        """A name for the receiver that never contains a URL, and so is safe to log."""
        return "a URL in the spec" if is_url(self.name) else self.name

    @property
    def keeps_incidents(self) -> bool:
        """True for a service that opens and closes an incident for each alert, so that alerts can't share a message."""
        return self.url.lower().startswith(INCIDENT_SERVICES)

    @property
    def takes_digests(self) -> bool:
        """True if several alerts may be combined into one message for this receiver."""
        return not self.program and not self.keeps_incidents

    @property
    def is_for_programs(self) -> bool:
        """True if software reads the notifications: a program, a webhook or an incident service."""
        return not self.takes_digests or self.url.lower().startswith(("json", "xml", "form"))


async def _program_problem(program: str) -> str:
    try:
        return "" if await find_program(program) else f"{program}: not an executable program"
    except OSError as error:
        return str(error.strerror)


class Receivers:
    """Looks up this node's receivers.

    Contact files are read on each use, so that edits apply at once. A non-empty `ban` is the reason why this host may
    not send any notification, and a non-empty `program_ban` the reason why it may not start a rule's `run`.
    """

    def __init__(
        self,
        config: Path,
        ban: str = "",
        store: SecretStore | None = None,
        results: ContactResults | None = None,
        program_ban: str = "",
        *,
        is_confined: bool = False,
    ) -> None:
        self._is_confined = is_confined
        self._ban = ban
        self._program_ban = program_ban
        self._store = store
        self._results = results
        self._opened: dict[str, str] = {}
        """URLs of the mesh's contacts by digest, so that each is decrypted once."""
        self.folder = config / FOLDER
        self.slots = asyncio.Semaphore(CONCURRENT_MAX)
        """Limits the notifications that are sent at once."""
        self.program_problems: dict[str, str] = {}
        """Result of the last `check_programs`, by program."""

    async def check_programs(self, needs: Iterable[ReceiverNeeds]) -> None:
        """Finds out which of the needed programs this host has."""
        programs = {each.program for each in needs if each.program}
        self.program_problems = {program: await _program_problem(program) for program in programs}

    @property
    def _stored(self) -> Mapping[str, Contact]:
        return {} if self._store is None else self._store.contacts

    def urls(self, name: str) -> list[str]:
        """Returns the URLs of a contact. Raises ReceiverProblem if this host has none."""
        if os.path.lexists(self.folder / name):
            return [url for _, url in self._lines(name)]
        contact = self._stored.get(name)
        if self._store is None or contact is None:
            raise ReceiverProblem(f"contact {name}: not known; add it with `qd contacts add {name} URL`")
        if contact.sha256 not in self._opened:
            value = self._store.value(contact)
            if value is None:
                raise ReceiverProblem(f"contact {name}: this node doesn't have its URL")
            current_hashes = {each.sha256 for each in self._stored.values()}
            self._opened = {digest: url for digest, url in self._opened.items() if digest in current_hashes}
            self._opened[contact.sha256] = value.decode("utf-8", "replace")
        return [self._opened[contact.sha256]]

    def _lines(self, name: str) -> list[tuple[int, str]]:
        """Returns (line number, URL) for each URL in a contact file."""
        path = self.folder / name
        try:
            if not stat.S_ISREG(path.stat().st_mode):
                raise ReceiverProblem(f"contact {name}: not a regular file")
            with path.open("rb") as file:
                text = decode_text(file.read(FILE_MAX_BYTES), "replace")
        except OSError as error:
            raise ReceiverProblem(f"contact {name}: {(error.strerror or str(error)).lower()}") from error
        except ValueError as error:
            raise ReceiverProblem(f"contact {name}: {error}") from error
        lines = enumerate((line.strip() for line in text.splitlines()), 1)
        urls = [(number, line) for number, line in lines if line and not line.startswith("#")][:URLS_MAX]
        if not urls:
            raise ReceiverProblem(f"contact {name}: its file has no URL")
        return urls

    def missing(self, needs: ReceiverNeeds) -> str:
        """Returns why a required contact or program is unavailable here, or an empty string.

        Programs count as available until `check_programs` finds otherwise.
        """
        return self._missing(needs, self.program_problems.get(needs.program or "", ""))

    async def missing_now(self, needs: ReceiverNeeds) -> str:
        """Returns why a required contact or program is unavailable here, after searching for the program again."""
        return self._missing(needs, await _program_problem(needs.program) if needs.program else "")

    def _missing(self, needs: ReceiverNeeds, program_problem: str) -> str:
        if self._ban:
            return self._ban
        if needs.program and self._program_ban:
            return self._program_ban
        try:
            for name in needs.contacts:
                self.urls(name)
        except ReceiverProblem as error:
            return str(error)
        return program_problem

    def receivers_for(self, alert: AlertRule) -> Iterator[Receiver]:
        """Yields each receiver of an alert."""
        for receiver in self._listed(alert):
            yield Receiver(receiver.name, problem=self._ban) if self._ban else receiver

    def _listed(self, alert: AlertRule) -> Iterator[Receiver]:
        for to in [*alert.to, *self._fallback(alert)]:
            if is_url(to):
                yield Receiver(to, to, is_confined=self._is_confined)
            else:
                yield from (each for each in self.receivers_of(to) if not each.is_ping)
        if alert.run:
            yield Receiver(PROGRAM, program=tuple(alert.run), problem=self._program_ban)

    def _fallback(self, alert: AlertRule) -> list[str]:
        """Returns the contacts that get the built-in alerts, as a fallback if none of a rule's own contacts exists."""
        if not alert.to or alert.run:
            return []
        if any(is_url(to) or to in self._stored or os.path.lexists(self.folder / to) for to in alert.to):
            return []
        return sorted(name for name, contact in self._stored.items() if contact.builtin)

    def receivers_of(self, name: str) -> list[Receiver]:
        """Returns one receiver per URL of a contact.

        If the URLs are unavailable, returns one receiver with `problem` set.
        """
        stored = self._stored.get(name)
        receiver = Receiver(name, contact=name if stored else "", is_ping=bool(stored and stored.ping_ms))
        try:
            urls = self.urls(name)
        except ReceiverProblem as error:
            return [receiver._replace(problem=self._ban or str(error))]
        names = [name] if len(urls) == 1 else [f"{name} {number}" for number in range(1, len(urls) + 1)]
        return [
            receiver._replace(name=each, url=url, problem=self._ban, is_confined=self._is_confined)
            for each, url in zip(names, urls, strict=True)
        ]

    def record(self, receiver: Receiver, problem: ReceiverProblem | None) -> None:
        """Stores the result of a delivery attempt, if the receiver is a stored contact. No `problem` means success."""
        contact = self._stored.get(receiver.contact)
        if self._results is not None and contact is not None:
            current_hashes = {each.sha256 for each in self._stored.values()}
            error = None if problem is None else str(problem)
            in_part = problem is not None and bool(problem.failure.done)
            self._results.record(contact.sha256, error, current_hashes, in_part=in_part)

    def result_of(self, contact: Contact) -> ContactResult:
        return ContactResult() if self._results is None else self._results.of(contact.sha256)

    def bad_lines(self) -> list[str]:
        """Returns a sentence for each stored contact and each line of a contact file whose URL can't work."""
        found = []
        for name in sorted(self._stored.keys() - self._files()):
            with log_and_ignore(logger, "reading a stored contact", ReceiverProblem):
                why = url_problem(self.urls(name)[0])
                if why:
                    found.append(f"contact {name}: {why}, and run `qd contacts add {name} URL`")
        for name in self._files():
            with log_and_ignore(logger, "reading a contact file", ReceiverProblem):
                problems = ((number, url_problem(url)) for number, url in self._lines(name))
                found += [f"{self.folder / name}, line {number}: {why}" for number, why in problems if why]
        return found

    def readable_by_others(self) -> list[Path]:
        """Lists contact files that other users of this host can read. They may hold passwords."""
        found = []
        with log_and_ignore(logger, "checking the contact files' permissions", OSError):
            for path in sorted(self.folder.iterdir()):
                if path.is_file() and stat.S_IMODE(path.stat().st_mode) & 0o077:
                    found.append(path)
        return found

    def _files(self) -> list[str]:
        try:
            return sorted(path.name for path in self.folder.iterdir())
        except OSError:
            return []
