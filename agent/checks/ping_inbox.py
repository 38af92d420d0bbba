"""Receives heartbeat reports over HTTP (ping URLs), and stores them as this host's runs. Used only while a heartbeat
has a `token`."""

import asyncio
import hashlib
import logging
import time
from collections.abc import Iterable
from math import inf
from typing import NamedTuple

from agent.checks.check_loop import CheckLoop
from agent.checks.heartbeat_runs import with_report
from agent.checks.reports import Runs
from agent.protocol.lists.listing import UnreadSource
from agent.secrets.secret_store import SecretStore
from agent.spec.check_rules import TOKEN, good_statuses
from agent.spec.spec_file import CheckSpec
from agent.system.clocks.steady_clock import steady_ms
from agent.system.home.heartbeat_spool import Report, last_lines
from agent.system.runtime.tasks import Tasks
from discovery.errors import Refused

logger = logging.getLogger(__name__)

OUTCOMES = {"success": "the job reported a success", "fail": "the job reported a failure"}
LONG_WAIT_MS = 1000
"""A report that waited at least this long in the socket is backdated to its arrival. The kernel's timing is too coarse
for shorter waits."""
SAVE_PAUSE_S = 0.05
"""Minimum time between two disk writes. Reports that arrive meanwhile are saved together."""


class _Tokens(NamedTuple):
    names: dict[bytes, str]
    """Heartbeat names by the SHA-256 digest of their token. Using digests prevents timing attacks on the lookup."""
    problems: dict[str, str]
    """An error message for each heartbeat whose token is missing, malformed or duplicated, by heartbeat name."""
    has_missing_secrets: bool


def _read_tokens(checks: Iterable[CheckSpec], secrets: SecretStore) -> _Tokens:
    """Reads and validates the heartbeats' tokens from the secret store."""
    names_by_digest: dict[bytes, list[str]] = {}
    problems = {}
    has_missing_secrets = False
    for check in checks:
        secret = check.token or ""
        value = secrets.secret(secret)
        if value is None:
            problems[check.name] = secrets.why_missing(secret)
            has_missing_secrets = True
            continue
        token = value.strip()
        if TOKEN.fullmatch(token):
            names_by_digest.setdefault(hashlib.sha256(token).digest(), []).append(check.name)
        else:
            problems[check.name] = (
                f"secret {secret} is not 10 to 64 letters, digits, - and _; replace it with `qd secrets set {secret}`"
            )
    unique = {}
    for digest, names in names_by_digest.items():
        if len(names) == 1:
            unique[digest] = names[0]
        else:
            problems |= dict.fromkeys(names, "another heartbeat has the same token; give each its own")
    return _Tokens(unique, problems, has_missing_secrets)


class PingInbox:
    def __init__(self, loop: CheckLoop, secrets: SecretStore, tasks: Tasks) -> None:
        self._loop = loop
        self._secrets = secrets
        self._tasks = tasks
        self._checks: dict[str, CheckSpec] = {}
        self._is_host = False
        self._known: tuple[object, _Tokens] | None = None
        """Cache of the parsed tokens. The first element is the cache key: the checks and secrets that were read."""
        self._saving = asyncio.Lock()
        self._next_save: asyncio.Task[bool] | None = None
        self._saved_s = -inf

    def set_checks(self, checks: Iterable[CheckSpec], *, is_host: bool) -> None:
        self._checks = {check.name: check for check in checks}
        self._is_host = is_host

    def _tokens(self) -> _Tokens:
        source = self._checks, self._secrets.secrets, self._secrets.missing_digests()
        if self._known is not None and self._known[0] == source:
            tokens = self._known[1]
        else:
            tokens = _read_tokens(self._checks.values(), self._secrets)
        self._known = (source, tokens)
        return tokens

    def heartbeat_of(self, token: str) -> str | None:
        """Returns the name of the heartbeat with this token."""
        return self._tokens().names.get(hashlib.sha256(token.encode()).digest())

    @property
    def lacks_tokens(self) -> bool:
        """True if this host is missing the secret of some token, so an unrecognised token may still be valid."""
        return self._tokens().has_missing_secrets

    def unread(self) -> list[UnreadSource]:
        """Returns an error entry for each heartbeat whose ping URL doesn't work, because its token is unusable.

        Tokens are secrets, so the list is empty on a host that isn't meant to receive secrets.
        """
        problems = self._tokens().problems if self._secrets.holder else {}
        return [
            UnreadSource(f"ping URL of {name}", f"ping URL of {name}: {problem}", is_absent=True)
            for name, problem in problems.items()
        ]

    async def take(self, name: str, event: str | int, output: bytes, waited_ms: int) -> None:
        """Records a heartbeat report, and returns once it is on disk.

        `event` is `start`, `log`, `success`, `fail`, or an exit status. A long-delayed report is backdated by
        `waited_ms`, because another host may have received a later report. Raises Refused; after the code `disk` the
        aggregators still get the report."""
        if not self._is_host:
            raise Refused("role", "a workstation doesn't accept reports; use the address of a host")
        check = self._checks.get(name)
        if check is None:
            raise Refused("unknown", "the heartbeat was just removed from the spec")
        logger.debug("heartbeat %s: received %s over HTTP", name, event)
        if event == "log":
            return
        at_ms = steady_ms() - (waited_ms if waited_ms >= LONG_WAIT_MS else 0)
        self._loop.put_unsaved_runs(name, self._runs_after(check, event, output, at_ms))
        if self._next_save is None:
            self._next_save = self._tasks.spawn(self._save())
        if not await asyncio.shield(self._next_save):
            raise Refused("disk", "this host can't write the report to its disk")

    def _runs_after(self, check: CheckSpec, event: str | int, output: bytes, at_ms: int) -> Runs:
        """Returns this host's runs of a heartbeat, updated with an event that was reported over HTTP."""
        held = self._loop.node.aggregator.runs.get(check.name, {})
        now_ms = steady_ms()
        own = held.get(self._loop.me, Runs())
        if event == "start":
            return with_report(own, Report(name=check.name, started_at_ms=at_ms), now_ms)
        # The job may have reported its start to another host.
        started_ms = max((each.started_at_ms or 0 for each in held.values()), default=0)
        previous_end_ms = max((each.ended_at_ms or 0 for each in held.values()), default=0)
        has_start = previous_end_ms < started_ms <= at_ms
        report = Report(
            name=check.name,
            started_at_ms=started_ms if has_start else at_ms,
            ended_at_ms=at_ms,
            took_ms=at_ms - started_ms if has_start else None,
            status=event if isinstance(event, int) else int(event == "fail"),
            lines=last_lines(output),
        )
        if isinstance(event, int):
            return with_report(own, report, now_ms, good=good_statuses(check))
        return with_report(own, report, now_ms, outcome=OUTCOMES[event])

    async def _save(self) -> bool:
        async with self._saving:
            await asyncio.sleep(self._saved_s + SAVE_PAUSE_S - time.monotonic())
            self._next_save = None
            try:
                return await self._loop.save_runs()
            finally:
                self._saved_s = time.monotonic()
