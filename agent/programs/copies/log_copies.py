"""Copies of the newest log lines of a node's programs, so that they can be read when its host is dead.

New lines are sent a second after they were written, and then every 5 s at most. Of a program that writes more than its
share, the newest lines are sent."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING

from agent.process.tasks import PEER_ERRORS, Tasks
from agent.programs.copies.copy_files import PART_BYTES
from agent.programs.copies.last_copies import LastCopies, Part
from agent.programs.supervisor.log_line import LogLine, log_line
from discovery.bounded_dict import BoundedDict
from discovery.member import Member
from discovery.token_bucket import TokenBucket

if TYPE_CHECKING:
    from agent.programs.supervisor.daemon_log import DaemonLog

FIRST_AFTER_S = 1.0
INTERVAL_S = 5.0
SENT_BYTES = 64 * 1024
"""Bytes that are sent to each of the two nodes at a time, for all programs together."""
PROGRAMS_AT_ONCE = 32
BYTES_PER_S = 512
"""Lasting rate for all programs together. The other nodes write it to their disks, which may be SD cards."""
LEAST_BYTES = 2048
"""Bytes that a program may send at a time when it has used up its share. Several such programs send less often."""


def log_part(program: str) -> str:
    """Returns the name of the part with the log of a program."""
    return f"log/{program}"


def encode_lines(lines: Sequence[LogLine], limit: int) -> bytes:
    """Returns the last lines that fit in `limit` bytes, each with its time. A line tells how many were left out."""
    parts: list[bytes] = []
    size = 0
    for line in reversed(lines):
        part = f"{line.at_ms or 0} {line.line}\n".encode()
        size += len(part)
        if size > limit:
            left_out = len(lines) - len(parts)
            parts.append(f"{line.at_ms or 0} … {left_out:,} lines were not copied\n".encode())
            break
        parts.append(part)
    return b"".join(reversed(parts))


def decode_lines(data: bytes) -> Iterator[LogLine]:
    """Yields the lines of a copy."""
    for row in data.decode("utf-8", "replace").splitlines():
        at_ms, _, text = row.partition(" ")
        yield log_line(int(at_ms) or None if at_ms.isdecimal() else None, text)


class Shares:
    """Counts the bytes that each program may send. A quiet one saves up for a burst that fills its whole copy. Pure."""

    def __init__(self) -> None:
        self._saved = BoundedDict[str, TokenBucket]()
        """Bytes that a program has left or owes."""

    def limits(self, programs: Sequence[str], now_s: float) -> dict[str, int]:
        """Returns the bytes that each of the programs with new lines may send now. One that has to wait is left out."""
        found = {}
        for program in programs:
            saved = self._saved[program] = self._saved.get(program) or TokenBucket(PART_BYTES, now_s)
            saved.fill(BYTES_PER_S / len(programs), now_s)
            if saved.tokens > 0:
                found[program] = max(LEAST_BYTES, min(int(saved.tokens), SENT_BYTES // len(programs)))
        return found

    def spend(self, program: str, size: int) -> None:
        self._saved[program].tokens -= size


class LogCopies:
    """Sends the new lines of one node's programs. `log_of` returns the log of a program that may be copied."""

    def __init__(self, copies: LastCopies, log_of: Callable[[str], DaemonLog | None]) -> None:
        self._copies = copies
        self._log_of = log_of
        self._waiting: dict[str, None] = {}
        """Programs with new lines, the one that has waited longest first."""
        self._sent: dict[tuple[int, str], tuple[DaemonLog, int]] = {}
        """Number of the last line that a node has of a program."""
        self._shares = Shares()
        self._timer: asyncio.TimerHandle | None = None
        self._sent_at = float("-inf")
        self._tasks = Tasks("copies", PEER_ERRORS)

    def wrote(self, program: str) -> None:
        """Schedules the new lines of a program."""
        self._waiting.setdefault(program)
        if self._timer is None:
            loop = asyncio.get_running_loop()
            at = max(loop.time() + FIRST_AFTER_S, self._sent_at + INTERVAL_S)
            self._timer = loop.call_at(at, lambda: self._tasks.spawn(self._send()))

    async def _send(self) -> None:
        programs = list(self._waiting)[:PROGRAMS_AT_ONCE]
        limits = self._shares.limits(programs, asyncio.get_running_loop().time())
        for program in programs:
            del self._waiting[program]
            if program not in limits:
                self._waiting[program] = None
        # The log of a daemon that has left holds up to a megabyte.
        self._sent = {key: sent for key, sent in self._sent.items() if self._log_of(key[1]) is sent[0]}
        try:
            sizes = await asyncio.gather(*(self._send_to(each, limits) for each in self._copies.keepers()))
            for program in limits:
                self._shares.spend(program, max((each.get(program, 0) for each in sizes), default=0))
        finally:
            self._sent_at = asyncio.get_running_loop().time()
            self._timer = None
            for program in list(self._waiting):
                self.wrote(program)

    async def _send_to(self, keeper: Member, limits: Mapping[str, int]) -> dict[str, int]:
        """Sends a node the lines that it doesn't have yet. Returns the bytes that have arrived, by program."""
        parts, sent, sizes = [], {}, {}
        for program, limit in limits.items():
            if (log := self._log_of(program)) is None:
                continue
            key = (keeper.id, program)
            earlier, number = self._sent.get(key, (None, 0))
            lines = log.newer(number if earlier is log else 0)
            if lines:
                data = encode_lines(lines, limit)
                parts.append(Part(log_part(program), data, append=earlier is log))
                sent[key], sizes[program] = (log, log.added), len(data)
        if not parts or not await self._copies.send(keeper, parts):
            return {}
        self._sent |= sent
        return sizes

    async def close(self) -> None:
        """Stops sending."""
        if self._timer is not None:
            self._timer.cancel()
        await self._tasks.close()
