"""Finds and disables the lines that versions up to 0.6.0 copied into `authorized_operators`. Does no I/O.

When a machine joined a mesh, those versions appended a header comment, then the lines of the inviter's file, and then
the machine's own key if the file didn't list it yet. The own key therefore marks the end of the copied lines. If it
wasn't appended, copied lines can't be told from lines that the user added later. Such lines are called undecided, and
stay in effect until the user removes them.
"""

import re
from collections.abc import Container, Sequence
from typing import NamedTuple

from agent.protocol.ops.operator_lines import Line, parse_operators

COPY_HEADER = re.compile(
    r"# Operators of mesh \S+, as (its inviter listed them|listed by the node that sent the invitation)\."
)
UNDECIDED_HEADER = (
    "# An earlier version may have copied the next keys from another machine. "
    "Delete those that you didn't add, then delete this comment."
)
DISABLED_PREFIX = "# Disabled, because an earlier version copied it from another machine: "


class KnownCopies(NamedTuple):
    """Lines and keys known to belong to other machines, used to recognise copies in `authorized_operators`."""

    first_operators: Container[str] = ()
    """The lines with which the machine's meshes were created. Every inviter's file had them."""
    keys: Container[str] = ()
    """Fingerprints of the other hosts' own keys, and of revoked keys."""

    def includes(self, line: Line) -> bool:
        return line.raw in self.first_operators or line.key.fingerprint in self.keys


class CopiedLines(NamedTuple):
    """The lines of an operators file that were, or may have been, copied from another machine."""

    copied: list[Line]
    undecided: list[Line]
    """Lines that may have been copied, but may also have been added by the user."""
    headers: list[int]
    """Line numbers of the header comments."""


def find_copied(text: str, own_key: str | None, known_copies: KnownCopies) -> CopiedLines:
    """Finds the lines of `authorized_operators` that an older version copied from another machine.

    That version wrote a header comment, the copied keys, and usually this machine's key (fingerprint `own_key`). A line
    is `copied` if it is in the unbroken block after such a header and the own key follows, or if `known_copies` has it.
    The other candidates are `undecided`, because the user may have added them.
    """
    rows = [" ".join(row.split()) for row in text.split("\n")]
    headers = _header_numbers(rows)
    result = CopiedLines([], [], headers)
    if not headers:
        return result

    lines = parse_operators(text)[0]
    # Line numbers start at 1. If the file lacks the own key, 0 places that key before every header.
    own_key_number = next((line.number for line in lines if line.key.fingerprint == own_key), 0)
    other_lines = [line for line in lines if line.key.fingerprint != own_key]
    for header, next_header in zip(headers, [*headers[1:], len(rows) + 1], strict=True):
        block_end = _end_of_block(rows, header)  # the next blank line or comment
        # UNDECIDED_HEADER comes from an earlier cleanup, so an own key after that header proves nothing.
        ends_with_own_key = header < own_key_number < next_header and rows[header - 1] != UNDECIDED_HEADER
        # A comment that the user inserted, or a line that was commented out, doesn't hide the copies after it.
        end = own_key_number if ends_with_own_key else block_end
        for line in _lines_between(other_lines, header, end):
            is_certain = ends_with_own_key and line.number < block_end
            if is_certain or known_copies.includes(line):
                result.copied.append(line)
            else:
                result.undecided.append(line)
    return result


def disable_copied(text: str, lines: CopiedLines) -> str:
    """Returns the text of `authorized_operators` with the keys copied from another machine commented out.

    Lines that may or may not be copies stay enabled, below the warning UNDECIDED_HEADER. The header comments that
    identified the copies are removed, so a line that the user enables again isn't disabled a second time.
    """
    copied = {line.number for line in lines.copied}
    undecided = {line.number for line in lines.undecided}
    rows = text.split("\n")
    if undecided and rows[-1]:
        rows.append("")  # adds the missing final newline, so that a blank line can follow
    result = []
    for number, row in enumerate(rows, 1):
        if number in lines.headers:
            continue
        if number in undecided and number - 1 not in undecided:
            result.append(UNDECIDED_HEADER)
        result.append(DISABLED_PREFIX + row.lstrip() if number in copied else row)
        is_followed_by_blank = number < len(rows) - 1 and not rows[number].strip()
        if number in undecided and number + 1 not in undecided and not is_followed_by_blank:
            result.append("")  # ends the block, so that a line that is appended later isn't undecided
    return "\n".join(result)


def _header_numbers(rows: Sequence[str]) -> list[int]:
    """Returns the line numbers, counted from 1, of the comments that introduce copied or undecided keys."""
    return [
        number for number, row in enumerate(rows, 1) if row == UNDECIDED_HEADER or COPY_HEADER.fullmatch(row)
    ]


def _lines_between(lines: Sequence[Line], after: int, before: int) -> list[Line]:
    return [line for line in lines if after < line.number < before]


def _end_of_block(rows: Sequence[str], header: int) -> int:
    """Returns the number of the first comment or blank line after a header."""
    for number in range(header + 1, len(rows) + 1):
        row = rows[number - 1]
        if not row or row.startswith("#"):
            return number
    return len(rows) + 1
