"""Runs commands of a login as root, with or without sudo's password.

The password is written to sudo's standard input, and only in answer to sudo's own prompt. So it is in no command line, and
a sudo that doesn't ask can't pass it on to the program.
"""

from __future__ import annotations

import asyncio
import shlex
from dataclasses import dataclass, field

from agent.process.host_text import host_text

PROMPT = "quarterdeck%%password:"
SHOWN_PROMPT = b"quarterdeck%password:"
"""The prompt as sudo prints it, in every language. A shell that echoes the command line prints two percent signs."""
WITH_TERMINAL = 'SHELL=/bin/sh exec script -qec "$0" /dev/null 3<&0 4>&1 5>&2 </dev/null >/dev/null'
"""Runs $0 with a controlling terminal. Its data goes past that terminal, which would echo and change it."""
PIECE_BYTES = 4096


@dataclass
class Sudo:
    """The way in which one login uses sudo."""

    needs_terminal: bool = False
    """True if the host's sudoers has `requiretty`."""
    password: bytes | None = field(default=None, repr=False)
    """None for a sudo that asks for none, and after the host has refused it."""

    def command(self, line: str) -> str:
        """Returns the shell command that runs `line` as root. With a password it leaves no cached credentials (-k)."""
        line = f"sudo -n {line}" if self.password is None else f"sudo -S -k -p {PROMPT} {line}"
        if self.needs_terminal:
            return shlex.join(["sh", "-c", WITH_TERMINAL, f"exec {line} <&3 >&4 2>&5 3<&- 4>&- 5>&-"])
        return line


class PasswordDialog:
    """Answers the prompt of one sudo. A second prompt means that the password was refused, and gets no answer."""

    def __init__(self, sudo: Sudo) -> None:
        self._sudo = sudo
        self.refused = False
        self.ended = False
        """Set once the program runs, whose input must not get the password."""

    async def read(self, stderr: asyncio.StreamReader, stdin: asyncio.StreamWriter) -> str:
        """Returns sudo's and the program's error output after the last prompt, which leaves out sudo's lecture."""
        printed, answered = b"", False
        while piece := await stderr.read(PIECE_BYTES):
            printed += piece
            while not self.ended and SHOWN_PROMPT in printed:
                printed = printed.partition(SHOWN_PROMPT)[2]
                if answered or self._sudo.password is None:
                    self.refused, self._sudo.password = True, None
                    stdin.close()
                else:
                    stdin.write(self._sudo.password + b"\n")
                    answered = True
        return host_text(printed)
