"""Runs remote commands as root, with or without sudo's password.

The password is written to sudo's standard input, and only in response to sudo's own prompt. So it is in no command line, and
a sudo that doesn't ask can't pass it on to the program.
"""

import asyncio
import shlex
from dataclasses import dataclass, field

PROMPT = "quarterdeck%%password:"
SHOWN_PROMPT = b"quarterdeck%password:"
"""The password prompt as sudo prints it in every locale. An echoed command line has `%%`, so it doesn't match."""
WITH_TERMINAL = 'SHELL=/bin/sh exec script -qec "$0" /dev/null 3<&0 4>&1 5>&2 </dev/null >/dev/null'
"""Shell command that runs $0 with a controlling terminal. Stdio bypasses the terminal, which would echo and alter data."""
PIECE_BYTES = 4096


@dataclass
class Sudo:
    """The sudo settings for one ssh connection."""

    needs_terminal: bool = False
    """True if the host's sudoers has `requiretty`."""
    password: bytes | None = field(default=None, repr=False)
    """The sudo password; None if sudo needs no password, or has rejected it."""

    def command(self, line: str) -> str:
        """Returns the shell command that runs `line` as root. With a password it leaves no cached credentials (-k)."""
        line = f"sudo -n {line}" if self.password is None else f"sudo -S -k -p {PROMPT} {line}"
        if self.needs_terminal:
            return shlex.join(["sh", "-c", WITH_TERMINAL, f"exec {line} <&3 >&4 2>&5 3<&- 4>&- 5>&-"])
        return line


class PasswordDialog:
    """Sends the password when sudo prompts for it. A second prompt means rejection, and closes sudo's stdin."""

    def __init__(self, sudo: Sudo) -> None:
        self._sudo = sudo
        self.refused = False
        self.ended = False
        """True once the remote command has started. From then on, the password must never be written to stdin."""

    async def read(self, stderr: asyncio.StreamReader, stdin: asyncio.StreamWriter) -> str:
        """Reads stderr to its end, responding to sudo's prompt. Returns the text after the last prompt, without
        sudo's lecture."""
        printed = b""
        is_password_sent = False
        while piece := await stderr.read(PIECE_BYTES):
            printed += piece
            while not self.ended and SHOWN_PROMPT in printed:
                printed = printed.partition(SHOWN_PROMPT)[2]
                if is_password_sent or self._sudo.password is None:
                    self.refused = True
                    self._sudo.password = None
                    stdin.close()
                else:
                    stdin.write(self._sudo.password + b"\n")
                    is_password_sent = True
        return printed.decode(errors="backslashreplace")
