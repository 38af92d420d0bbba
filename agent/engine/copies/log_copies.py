"""Copies of the newest log lines of a node's programs, so that they can be read when its host is dead.

New lines are sent a second after they were written, and then every 5 s at most. Of a program that writes more than its
share, the newest lines are sent."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator, Sequence

from agent.daemons.daemon_log import DaemonLog, LogLine
from agent.engine.copies.last_copies import LastCopies, Part
from agent.process.tasks import PEER_ERRORS, Tasks
from discovery.member import Member

FIRST_AFTER_S = 1.0
INTERVAL_S = 5.0
SENT_BYTES = 64 * 1024
"""Bytes that are sent to each of the two nodes at a time, for all programs together."""
PROGRAMS_AT_ONCE = 32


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
        yield LogLine(int(at_ms) or None if at_ms.isdecimal() else None, text)


class LogCopies:
    """Sends the new lines of one node's programs. `log_of` returns the log of a program that may be copied."""

    def __init__(self, copies: LastCopies, log_of: Callable[[str], DaemonLog | None]) -> None:
        self._copies = copies
        self._log_of = log_of
        self._waiting: dict[str, None] = {}
        """Programs with new lines, the one that has waited longest first."""
        self._sent: dict[tuple[int, str], tuple[DaemonLog, int]] = {}
        """Number of the last line that a node has of a program."""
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
        for program in programs:
            del self._waiting[program]
        # The log of a daemon that has left holds up to a megabyte.
        self._sent = {key: sent for key, sent in self._sent.items() if self._log_of(key[1]) is sent[0]}
        try:
            await asyncio.gather(*(self._send_to(keeper, programs) for keeper in self._copies.keepers()))
        finally:
            self._sent_at = asyncio.get_running_loop().time()
            self._timer = None
            for program in list(self._waiting):
                self.wrote(program)

    async def _send_to(self, keeper: Member, programs: Sequence[str]) -> None:
        """Sends a node the lines that it doesn't have yet."""
        parts, sent = [], {}
        for program in programs:
            if (log := self._log_of(program)) is None:
                continue
            key = (keeper.id, program)
            earlier, number = self._sent.get(key, (None, 0))
            lines = log.newer(number if earlier is log else 0)
            if lines:
                data = encode_lines(lines, SENT_BYTES // len(programs))
                parts.append(Part(log_part(program), data, append=earlier is log))
                sent[key] = (log, log.added)
        if parts and await self._copies.send(keeper, parts):
            self._sent |= sent

    async def close(self) -> None:
        """Stops sending."""
        if self._timer is not None:
            self._timer.cancel()
        await self._tasks.close()
