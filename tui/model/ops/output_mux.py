"""Shows the output of several hosts one after the other, and summarises how they differ. Pure.

The output of one host is shown as it arrives, while that of the others waits. The next host follows when this
one has ended, has been silent while others wait, or has had its time.
"""

from __future__ import annotations

import codecs
import hashlib
import re
import unicodedata
from collections import Counter
from collections.abc import Iterable, Sequence

from agent.process.host_text import HOST_ERRORS
from discovery.wording import some_names

SILENT_S = 0.5
TURN_S = 3.0
SAMPLE_CHARS = 400
NAMES_MAX = 12
ESCAPE_SEQUENCE = re.compile(r"\x1b(?:\[[0-?]*[ -/]*[@-~]|\][^\x07\x1b]*(?:\x07|\x1b\\)|[@-Z\\^_])")
"""Sequences that a terminal would execute."""
DROPPED_CATEGORIES = frozenset({"Cc", "Cf", "Cs", "Co", "Cn", "Zl", "Zp"})


def printable(text: str) -> str:
    """Returns the text in lines, without anything that could control a terminal or turn the reading direction."""
    text = ESCAPE_SEQUENCE.sub("", text).replace("\r\n", "\n").replace("\r", "\n")
    steers = [
        char for char in set(text) if char not in "\n\t" and unicodedata.category(char) in DROPPED_CATEGORIES
    ]
    return text.translate(dict.fromkeys(map(ord, steers))) if steers else text


class HostOutput:
    """Holds the output of one host that isn't shown yet, and a digest of all its output."""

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
        """Start of its output."""
        self._sum = hashlib.sha256()
        self._decoders = {name: codecs.getincrementaldecoder("utf-8")(HOST_ERRORS) for name in ("out", "err")}

    def feed(self, stream: str, data: bytes, now: float, last: bool = False) -> None:
        """Takes new output. `last`: no more will come."""
        if stream == "out":
            self._sum.update(data)
        text = printable(self._decoders[stream].decode(data, last))
        if text:
            self.pending.append((stream, text))
            self.size += len(text)
            self.pending_since = now if self.pending_since is None else self.pending_since
            if stream == "out" and len(self.sample) < SAMPLE_CHARS:
                self.sample = (self.sample + text)[:SAMPLE_CHARS]

    def end(self, outcome: str, ok: bool, now: float, reason: str = "") -> None:
        for stream in self._decoders:
            self.feed(stream, b"", now, last=True)
        self.outcome, self.succeeded, self.reason = outcome, ok, reason
        self.pending_since = now if self.pending_since is None else self.pending_since

    def take(self) -> list[tuple[str, str]]:
        """Returns the pending output and removes it."""
        taken, self.pending, self.size, self.pending_since = self.pending, [], 0, None
        return taken

    @property
    def digest(self) -> bytes:
        """Equal for hosts with equal output."""
        return self._sum.digest()


class OutputMux:
    """Chooses the host whose output is shown."""

    def __init__(self) -> None:
        self.shown: HostOutput | None = None
        self._shown_since = self._wrote_at = 0.0

    def choose(self, voices: Iterable[HostOutput], now: float) -> HostOutput | None:
        """Returns the host to show now; None if no host has output. Call this again on news, or after SILENT_S."""
        holder = self.shown
        others = [voice for voice in voices if voice is not holder and voice.pending_since is not None]
        if holder is not None and holder.outcome is None:
            if holder.pending_since is not None:
                self._wrote_at = now
            if not others or (now - self._wrote_at < SILENT_S and now - self._shown_since < TURN_S):
                return holder
        elif holder is not None and holder.pending_since is not None:
            return holder
        following = min(others, key=lambda voice: (voice.outcome is None, voice.pending_since), default=None)
        if following is not None:
            self.shown, self._shown_since, self._wrote_at = following, now, now
        return following


def summary(voices: Sequence[HostOutput]) -> list[str]:
    """Returns a few lines about several hosts: those whose output differs from most, and those that ended
    differently."""
    if len(voices) < 2:
        return []
    ends: dict[str, list[HostOutput]] = {}
    for voice in voices:
        ends.setdefault(voice.outcome or "interrupted and stopped", []).append(voice)
    (usual, most), *others = sorted(ends.items(), key=lambda end: (-len(end[1]), not end[1][0].succeeded))
    of = f" of {len(voices)}" if others else ""
    named = f" ({some_names([voice.name for voice in most], NAMES_MAX)})" if others and most[0].reason else ""
    lines = [*_others(most), f"{len(most)}{of} hosts: {usual}{named}"]
    return lines + [f"{some_names([voice.name for voice in them], NAMES_MAX)}: {end}" for end, them in others]


def _others(voices: Sequence[HostOutput]) -> list[str]:
    """Returns, for hosts that ended alike, those whose output differs from most, with the first different line."""
    kinds = Counter(voice.digest for voice in voices)
    usual, count = kinds.most_common(1)[0]
    if count < 2 or 2 * count < len(voices) or count == len(voices):
        return []
    rest = next(voice for voice in voices if voice.digest == usual)
    lines = [f"{count} hosts had the same output, others differ:"]
    for voice in voices:
        if voice.digest != usual:
            theirs, ours = _first_difference(voice.sample, rest.sample)
            lines.append(f"  {voice.name}: {theirs or 'nothing'} (the rest: {ours or 'nothing'})")
    return lines


def _first_difference(one: str, other: str) -> tuple[str, str]:
    """Returns the first line in which two texts differ, from each text."""
    ours, theirs = one.splitlines(), other.splitlines()
    for at in range(max(len(ours), len(theirs))):
        pair = (ours[at] if at < len(ours) else ""), (theirs[at] if at < len(theirs) else "")
        if pair[0] != pair[1]:
            return pair[0].strip()[:80], pair[1].strip()[:80]
    return "more of the same", "less"
