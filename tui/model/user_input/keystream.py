"""Splits a terminal's bytes into typed characters and escape sequences.

Time alone can't separate Esc from the first byte of an arrow key, because slow connections deliver bytes in
bursts. So the bytes after Esc decide. Esc and another key in one burst are two keys, never Alt. Bytes that
continue a sequence belong to it, even if Esc was already delivered as a key: so the last letter of an arrow
never acts as a command.
"""

import re
from codecs import getincrementaldecoder
from typing import Literal, NamedTuple

ESCAPE_S = 0.025
"""Seconds for which a lone Esc waits for the rest of a sequence: ncurses' ESCDELAY, as vim and tmux users set it."""
LATE_S = 0.3
"""Seconds for which a key such as `[` after Esc waits for the rest of a sequence: longer than one lost packet
takes."""

ESC = b"\x1b"
PASTE_BEGINS = b"\x1b[200~"
PASTE_ENDS = b"\x1b[201~"

_TEXT = rb"[^\x00-\x1f]*"
_RESPONSES = rb"P(?:[>!]\||[01][$+]r)" + _TEXT, rb"_G" + _TEXT
"""Terminal responses (DCS, APC) to an earlier program's queries about version, settings and graphics."""
_COMPLETE_SEQUENCE = re.compile(
    rb"\x1b(?:\[(?:M...|\[[A-E]|[0-?]+[ -/]*M|[0-?]*[ -/]*[@-LN-Z\\-~])"  # CSI; X10's mouse; Linux's F1 to F5
    rb"|O[0-9;]*[@-~]"
    rb"|\][0-9]+;" + _TEXT + rb"(?:\x07|\x1b\\)"
    rb"|(?:" + rb"|".join(_RESPONSES) + rb")\x1b\\)",
    re.DOTALL,
)
_SEQUENCE_PREFIX = re.compile(
    rb"\x1b(?:\[(?:M.{0,2}|\[|[0-?]*[ -/]*)"
    rb"|O[0-9;]*"
    rb"|\](?:[0-9]+(?:;" + _TEXT + rb"\x1b?)?)?"
    rb"|P(?:[>!]|[01][$+]?)?|_"
    rb"|(?:" + rb"|".join(_RESPONSES) + rb")\x1b?)?",
    re.DOTALL,
)
_TYPABLE_PREFIX = re.compile(rb"\x1b(?:[\[O\]P_][0-9]*|\[\[)?")
"""Sequence prefixes that the user could also have typed, such as Esc, then `[`, then a view's number."""

_COMMON_SEQUENCE = re.compile(rb"\x1b(?:\[(?:[A-DFHIO-SZa-d]|\[[A-E]|[0-9]+[A-HP-Ru~])|O.)")
"""Short sequences that terminals send. Only these may end with a letter after their `[` was delivered as a key."""


class Piece(NamedTuple):
    """One unit of terminal input: a typed character (which may be Esc), an escape sequence, or pasted text."""

    kind: Literal["typed", "sequence", "pasted"]
    text: str


class KeyStream:
    """An incremental parser that returns keys and escape sequences as soon as they are unambiguous.

    Call `tick` at the time `due_s` to get the bytes that are still buffered. `encoding` is the terminal's encoding.
    """

    def __init__(self, encoding: str = "utf-8") -> None:
        self.due_s: float | None = None
        self._pending = b""
        """All bytes since an Esc, while they may start a sequence."""
        self._emitted = 0
        """Number of these bytes that were returned as keys."""
        self._paste: bytearray | None = None
        self._encoding = encoding
        self._decode = getincrementaldecoder(encoding)("replace").decode

    def feed(self, data: bytes, now: float) -> list[Piece]:
        """Parses more input, and returns the keys, sequences and pastes that are now complete."""
        pieces: list[Piece] = []
        for index in range(len(data)):
            self._parse_byte(data[index : index + 1], pieces)
        timeout_s = self._timeout_s()
        self.due_s = None if timeout_s is None else now + timeout_s
        return pieces

    def tick(self, now: float) -> list[Piece]:
        """Returns the bytes of an incomplete escape sequence as typed keys, once the deadline `due_s` has passed."""
        if self.due_s is None or now < self.due_s:
            return []
        self.due_s = None
        pieces = self._decode_keys(self._pending[self._emitted :])
        self._emitted = len(self._pending)
        return pieces

    def _parse_byte(self, byte: bytes, pieces: list[Piece]) -> None:
        if self._paste is not None:
            self._paste += byte
            if self._paste.endswith(PASTE_ENDS):
                text = bytes(self._paste.removesuffix(PASTE_ENDS)).decode(self._encoding, "replace")
                pieces.append(Piece("pasted", text))
                self._paste = None
            return
        if not self._pending:
            if byte == ESC:
                self._reset_buffer(byte)
            else:
                pieces += self._decode_keys(byte)
            return
        candidate = self._pending + byte
        if self._is_complete_sequence(candidate):
            self._reset_buffer(b"")
            if candidate == PASTE_BEGINS:
                self._paste = bytearray()
            else:
                pieces.append(Piece("sequence", candidate.decode("latin-1")))
        elif _SEQUENCE_PREFIX.fullmatch(candidate):
            self._pending = candidate
        else:
            # The buffered bytes aren't a sequence after all. Emit any typed keys, and parse this byte afresh.
            buffered = self._pending
            emitted_count = self._emitted
            self._reset_buffer(b"")
            if _TYPABLE_PREFIX.fullmatch(buffered):
                pieces += self._decode_keys(buffered[emitted_count:])
            elif buffered.endswith(ESC):
                self._reset_buffer(ESC)
            self._parse_byte(byte, pieces)

    def _is_complete_sequence(self, data: bytes) -> bool:
        if not _COMPLETE_SEQUENCE.fullmatch(data):
            return False
        # Once Esc and the next byte were emitted as keys, the user may be typing. Accept only common sequences then.
        may_be_typing = self._emitted >= 2 and _TYPABLE_PREFIX.fullmatch(self._pending) is not None
        return not may_be_typing or _COMMON_SEQUENCE.fullmatch(data) is not None

    def _reset_buffer(self, buffered: bytes) -> None:
        self._pending = buffered
        self._emitted = 0

    def _timeout_s(self) -> float | None:
        """Returns how long to wait before emitting the buffered bytes as keys; None if no timeout applies."""
        if self._emitted == len(self._pending) or not _TYPABLE_PREFIX.fullmatch(self._pending):
            return None
        if self._pending == ESC:
            return ESCAPE_S
        return None if self._pending[1:2] in (b"[", b"O") and not self._emitted else LATE_S

    def _decode_keys(self, data: bytes) -> list[Piece]:
        return [Piece("typed", character) for character in self._decode(data)]
