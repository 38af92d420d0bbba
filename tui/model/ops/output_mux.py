"""Interleaves the output of several hosts in readable blocks, and summarises how the outputs differ. Pure.

One host's output is shown as it arrives, while the others are buffered. If other output is waiting, the display
switches when the current host finishes, has been silent for SILENT_S, or has been shown for TURN_S.
"""

import codecs
import hashlib
import re
from collections import Counter
from collections.abc import Iterable, Sequence
from itertools import zip_longest

from discovery.text import clean
from discovery.wording import some_names

SILENT_S = 0.5
TURN_S = 3.0
SAMPLE_CHARS = 400
DIFFERENCE_CHARS = 80
NAMES_MAX = 12
ESCAPE_SEQUENCE = re.compile(r"\x1b(?:\[[0-?]*[ -/]*[@-~]|\][^\x07\x1b]*(?:\x07|\x1b\\)|[@-Z\\^_])")
"""Sequences that a terminal would execute."""
_CELL = re.compile(r"[^\n\t]+")
_PLAIN_ASCII = b"\n\t" + bytes(range(ord(" "), ord("~") + 1))


def clean_lines(text: str) -> str:
    """Removes escape sequences and control characters from a command's output, but keeps newlines and tabs."""
    if "\x1b" in text or "\r" in text:
        text = ESCAPE_SEQUENCE.sub("", text).replace("\r\n", "\n").replace("\r", "\n")
    # Most output needs no cleaning, and this test is ten times as fast as a look at each line.
    unusual = text.encode(errors="surrogatepass").translate(None, _PLAIN_ASCII)
    if unusual.decode(errors="surrogatepass").isprintable():
        return text
    return _CELL.sub(lambda match: clean(match[0]), text)


class HostOutput:
    """Buffers one host's command output until it is printed, and hashes the output for comparison with other hosts."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.pending: list[tuple[str, str]] = []
        """(`out` or `err`, text), in order of arrival."""
        self.pending_since: float | None = None
        """Time at which the first pending text arrived."""
        self.size = 0
        self.outcome: str | None = None
        """`exit 0`, or why there is no status; None while the program runs."""
        self.reason = ""
        """Explains the outcome. It is shown once, and not in the summary."""
        self.succeeded = False
        self.sample = ""
        """The first SAMPLE_CHARS characters of stdout."""
        self._stdout_hash = hashlib.sha256()
        self._decoders = {
            name: codecs.getincrementaldecoder("utf-8")("backslashreplace") for name in ("out", "err")
        }

    def feed(self, stream: str, data: bytes, now: float, last: bool = False) -> None:
        """Buffers a chunk of output. `last` is True for the stream's final chunk."""
        if stream == "out":
            self._stdout_hash.update(data)
        text = clean_lines(self._decoders[stream].decode(data, last))
        if text:
            self.pending.append((stream, text))
            self.size += len(text)
            self.pending_since = now if self.pending_since is None else self.pending_since
            if stream == "out" and len(self.sample) < SAMPLE_CHARS:
                self.sample = (self.sample + text)[:SAMPLE_CHARS]

    def end(self, outcome: str, ok: bool, now: float, reason: str = "") -> None:
        for stream in self._decoders:
            self.feed(stream, b"", now, last=True)
        self.outcome = outcome
        self.succeeded = ok
        self.reason = reason
        self.pending_since = now if self.pending_since is None else self.pending_since

    def take(self) -> list[tuple[str, str]]:
        """Returns the pending output and removes it."""
        output = self.pending
        self.pending = []
        self.size = 0
        self.pending_since = None
        return output

    @property
    def digest(self) -> bytes:
        """The hash of the host's stdout, for comparing it with other hosts."""
        return self._stdout_hash.digest()


class OutputMux:
    """Decides whose output to print next while a command runs on several hosts."""

    def __init__(self) -> None:
        self.shown: HostOutput | None = None
        self._shown_since = self._wrote_at = 0.0

    def choose(self, hosts: Iterable[HostOutput], now: float) -> HostOutput | None:
        """Returns the host whose output to print now; None if no host has output.

        The current host stays until it has finished, has been silent for SILENT_S, or has been shown for TURN_S. Call
        this again on new output, or after SILENT_S.
        """
        current = self.shown
        # A host has unprinted output if `pending_since` is set, and is still running while `outcome` is None.
        others = [host for host in hosts if host is not current and host.pending_since is not None]
        if current is not None and current.outcome is None:
            if current.pending_since is not None:
                self._wrote_at = now
            keeps_turn = now - self._wrote_at < SILENT_S and now - self._shown_since < TURN_S
            if keeps_turn or not others:
                return current
        elif current is not None and current.pending_since is not None:
            return current  # it has finished, so print the rest of its output

        # Prefer finished hosts, and then the output that has waited longest.
        next_host = min(others, key=lambda host: (host.outcome is None, host.pending_since), default=None)
        if next_host is not None:
            self.shown = next_host
            self._shown_since = now
            self._wrote_at = now
        return next_host


def summary(hosts: Sequence[HostOutput]) -> list[str]:
    """Summarises a run on several hosts: the most common outcome, and the hosts with another outcome or output."""
    if len(hosts) < 2:
        return []
    by_outcome: dict[str, list[HostOutput]] = {}
    for host in hosts:
        by_outcome.setdefault(host.outcome or "interrupted and stopped", []).append(host)

    def rank(outcome: str) -> tuple[int, bool]:
        group = by_outcome[outcome]
        return -len(group), not group[0].succeeded

    def names(outcome: str) -> str:
        return some_names([host.name for host in by_outcome[outcome]], NAMES_MAX)

    common_outcome, *other_outcomes = sorted(by_outcome, key=rank)
    largest_group = by_outcome[common_outcome]
    total = f" of {len(hosts)}" if other_outcomes else ""
    headline = f"{len(largest_group)}{total} hosts: {common_outcome}"
    if other_outcomes and largest_group[0].reason:
        headline += f" ({names(common_outcome)})"
    exceptions = [f"{names(outcome)}: {outcome}" for outcome in other_outcomes]
    return [*_output_differences(largest_group), headline, *exceptions]


def _output_differences(hosts: Sequence[HostOutput]) -> list[str]:
    """Lists the hosts whose output differs from the majority's, each with its first differing line."""
    digests = Counter(host.digest for host in hosts)
    common_digest, count = digests.most_common(1)[0]
    if count < 2 or 2 * count < len(hosts) or count == len(hosts):
        return []
    typical_host = next(host for host in hosts if host.digest == common_digest)
    lines = [f"{count} hosts had the same output, others differ:"]
    for host in hosts:
        if host.digest != common_digest:
            own_line, common_line = _first_difference(host.sample, typical_host.sample)
            lines.append(f"  {host.name}: {own_line or 'nothing'} (the rest: {common_line or 'nothing'})")
    return lines


def _first_difference(one: str, other: str) -> tuple[str, str]:
    """Returns the first pair of lines that differ between two texts."""
    for line, other_line in zip_longest(one.splitlines(), other.splitlines(), fillvalue=""):
        if line != other_line:
            return line.strip()[:DIFFERENCE_CHARS], other_line.strip()[:DIFFERENCE_CHARS]
    return "more of the same", "less"
