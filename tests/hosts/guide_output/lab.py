"""The hosts that the guides describe, and the operator's terminal."""

import contextlib
import re
import subprocess
from collections.abc import Iterator
from dataclasses import dataclass

from tests.hosts.guide_output.block import COLUMNS, Block
from tests.hosts.image_lab import image_lab
from tests.hosts.image_registry import Registry
from tests.hosts.nspawn_hosts import USER, NspawnHost
from tests.hosts.operator_machine import Operator
from tests.hosts.receivers import Receivers
from tests.waiting import eventually

HOSTS = ("web-1", "web-2", "db-1")
PROMPT = re.compile(rb"(\[y/N\]|\[Y/n\]|type (?P<count>\d+) to confirm.*): \Z")
COLOUR = re.compile(r"\x1b\[[\d;]*m")
COMMAND_TIMEOUT_S = 600
WAIT_S = 240


@dataclass
class Lab:
    operator: Operator
    registry: Registry
    receivers: Receivers

    def __getitem__(self, name: str) -> NspawnHost:
        return self.operator.network[name]

    def capture(self, block: Block) -> str:
        """Returns the text that belongs under a block's title."""

        def attempt() -> str:
            if block.title.startswith("$ "):
                output = self._run_in_terminal(block.title.removeprefix("$ "))
            else:
                output = self._notification(block.title)
            is_ready = re.search(block.until or "", output, re.DOTALL)
            has_lines = re.search(block.keep, output, re.MULTILINE)
            assert is_ready and has_lines, f"unexpected output for {block}:\n{output}"
            return block.excerpt(output)

        return attempt() if block.until is None else eventually(attempt, WAIT_S)

    def _run_in_terminal(self, command: str) -> str:
        """Runs a command, confirms each of its questions, and returns the terminal's text."""
        line = f". ~/.profile; stty cols {COLUMNS}; TERM=xterm timeout --foreground {COMMAND_TIMEOUT_S} {command}"
        argv = self.operator.machine.ssh_command(line, USER, "-tt")
        output = b""
        with subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0) as ssh:
            assert ssh.stdin and ssh.stdout
            while chunk := ssh.stdout.read(65536):
                output += chunk
                prompt = PROMPT.search(output)
                if prompt:
                    ssh.stdin.write((prompt["count"] or b"y") + b"\n")
        return COLOUR.sub("", output.decode()).replace("\r\n", "\n")

    def _notification(self, title: str) -> str:
        messages = {each["title"]: each["message"] for each in self.receivers.on_phone("phone")}
        assert title in messages, messages
        return messages[title]


@contextlib.contextmanager
def guide_lab(operator: Operator) -> Iterator[Lab]:
    """Boots the hosts, without agents. All run nginx, and web-1 also runs the Compose project `shop`."""
    with image_lab(operator, HOSTS[:1]) as images:
        others = operator.network.up(*HOSTS[1:], "hv")
        for host in others:
            host.output("dpkg --purge podman")  # Most lists would otherwise end with a note about its socket.
        yield Lab(operator, images.registry, Receivers(operator.machine, []).install())
