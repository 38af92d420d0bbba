"""Backs up the latest log lines of a node's daemons on other nodes, so they can be read after its host dies.

New lines are sent a second after they are written, and then at most every 5 s. If a daemon exceeds its share of the
rate limit, only its newest lines are sent.
"""

import asyncio
from collections.abc import Callable, Iterator, Mapping, Sequence

from agent.programs.supervisor.log_line import LogLine, log_line
from agent.storage.copy_files import PART_BYTES
from agent.storage.last_copies import LastCopies, Part
from agent.system.runtime.tasks import PEER_ERRORS, Tasks
from discovery.bounded_dict import BoundedDict
from discovery.member import Member
from discovery.token_bucket import TokenBucket
lazy from agent.programs.supervisor.daemon_log import DaemonLog

FIRST_AFTER_S = 1.0
INTERVAL_S = 5.0
BATCH_MAX_BYTES = 64 * 1024
"""Maximum size of one batch to a backup node, for all programs together."""
PROGRAMS_AT_ONCE = 32
BYTES_PER_S = 512
"""Sustained rate limit for all programs together. It is low because backup nodes may write to SD cards."""
BATCH_MIN_BYTES = 2048
"""Minimum batch size for a rate-limited program. If several programs are limited, each sends less often."""


def log_part(program: str) -> str:
    """Returns the name of the backup file for a program's log."""
    return f"log/{program}"


def encode_lines(lines: Sequence[LogLine], limit: int) -> bytes:
    """Encodes the last lines that fit in `limit` bytes with their timestamps, after a notice of any omitted lines."""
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
    """Yields the lines of a log backup that `encode_lines` wrote."""
    for row in data.decode("utf-8", "replace").splitlines():
        timestamp, _, text = row.partition(" ")
        at_ms = int(timestamp) if timestamp.isdecimal() else 0
        yield log_line(at_ms or None, text)


class LogRateLimiter:
    """Rate-limits log backups with a token bucket per program, which allows bursts of PART_BYTES. Does no I/O."""

    def __init__(self) -> None:
        self._buckets = BoundedDict[str, TokenBucket]()
        """Byte budget of each program. It is negative after a program overspends."""

    def limits(self, programs: Sequence[str], now_s: float) -> dict[str, int]:
        """Returns how many bytes each program may send now. Programs with no budget left are omitted."""
        limits = {}
        for program in programs:
            bucket = self._buckets[program] = self._buckets.get(program) or TokenBucket(PART_BYTES, now_s)
            bucket.fill(BYTES_PER_S / len(programs), now_s)
            if bucket.tokens > 0:
                limits[program] = max(
                    BATCH_MIN_BYTES, min(int(bucket.tokens), BATCH_MAX_BYTES // len(programs))
                )
        return limits

    def spend(self, program: str, size: int) -> None:
        self._buckets[program].tokens -= size


class LogCopies:
    """Backs up the new log lines of this node's programs on other nodes.

    `log_of(name)` returns a program's log, or None if it has no log that may be backed up.
    """

    def __init__(self, copies: LastCopies, log_of: Callable[[str], DaemonLog | None]) -> None:
        self._copies = copies
        self._log_of = log_of
        self._waiting: dict[str, None] = {}
        """Programs with new lines, the one that has waited longest first."""
        self._sent: dict[tuple[int, str], tuple[DaemonLog, int]] = {}
        """Maps (node id, program) to (log, number of the last line sent to that node)."""
        self._rate_limiter = LogRateLimiter()
        self._timer: asyncio.TimerHandle | None = None
        self._sent_at = float("-inf")
        self._tasks = Tasks("copies", PEER_ERRORS)

    def schedule_backup(self, program: str) -> None:
        """Schedules a backup because a program has written new lines."""
        self._waiting.setdefault(program)
        if self._timer is None:
            loop = asyncio.get_running_loop()
            send_at = max(loop.time() + FIRST_AFTER_S, self._sent_at + INTERVAL_S)
            self._timer = loop.call_at(send_at, lambda: self._tasks.spawn(self._send()))

    async def _send(self) -> None:
        programs = list(self._waiting)[:PROGRAMS_AT_ONCE]
        limits = self._rate_limiter.limits(programs, asyncio.get_running_loop().time())
        for program in programs:
            del self._waiting[program]
            if program not in limits:
                # Over its budget, so the program moves to the back of the queue.
                self._waiting[program] = None

        # Release the logs of removed daemons, which use up to a megabyte each.
        self._sent = {
            (node, program): (log, number)
            for (node, program), (log, number) in self._sent.items()
            if self._log_of(program) is log
        }

        try:
            sizes = await asyncio.gather(
                *(self._send_to(each, limits) for each in self._copies.backup_nodes())
            )
            for program in limits:
                self._rate_limiter.spend(program, max((each.get(program, 0) for each in sizes), default=0))
        finally:
            self._sent_at = asyncio.get_running_loop().time()
            self._timer = None
            for program in list(self._waiting):
                self.schedule_backup(program)

    async def _send_to(self, backup_node: Member, limits: Mapping[str, int]) -> dict[str, int]:
        """Sends a backup node the log lines that it lacks. Returns the number of bytes delivered for each program."""
        parts = []
        sent = {}
        sizes = {}
        for program, limit in limits.items():
            log = self._log_of(program)
            if log is None:
                continue
            key = (backup_node.id, program)
            previous_log, number = self._sent.get(key, (None, 0))
            lines = log.newer(number if previous_log is log else 0)
            if lines:
                data = encode_lines(lines, limit)
                parts.append(Part(log_part(program), data, append=previous_log is log))
                sent[key] = (log, log.added)
                sizes[program] = len(data)

        if not parts or not await self._copies.send(backup_node, parts):
            return {}
        self._sent |= sent
        return sizes

    async def close(self) -> None:
        """Cancels the scheduled and running log backups."""
        if self._timer is not None:
            self._timer.cancel()
        await self._tasks.close()
