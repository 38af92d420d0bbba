"""The shell of a demo host: `python -m tui.demo.sample_shell NODE_FOLDER [COMMAND…]`, interactive without a command.

All commands are built in. The shell starts no program, and writes only inside the node's folder.
"""

import contextlib
import os
import re
import shlex
import sys
import time
from collections.abc import Callable, Sequence
from pathlib import Path

from tui.demo.sample_hosts import FILES, FOLDERS, GIB, HostState
lazy from agent.patches.package_state import Plan, store
lazy from agent.protocol.lists.patches import Package

PATCH_STEP = "patch-step"
SYNTAX_ERROR = 2
NOT_FOUND = 127
SHELL_OPERATORS = set("();<>|&")
SED_ARGUMENTS = re.compile(r"-i s/(?P<old>\w+)/(?P<new>\w+)/g? (?P<file>\w+\.conf)", re.ASCII)
"""The only supported form of `sed`. The file name has no slash, so the file is in the host's own folder."""


def shell_argv(node_folder: Path, argv: Sequence[str]) -> list[str]:
    """Returns the command line that runs `argv` in the sample shell of a node."""
    return [sys.executable, "-P", "-m", "tui.demo.sample_shell", str(node_folder), *argv]


class SampleShell:
    """Runs commands on one demo host. Methods that run a command return its exit status."""

    def __init__(self, state: HostState) -> None:
        self._state = state
        self._commands: dict[str, Callable[[Sequence[str]], str]] = {
            "date": lambda args: time.strftime("%a %b %e %H:%M:%S %Z %Y"),
            "df": self._df,
            "echo": lambda args: os.path.expandvars(" ".join(args)),
            "help": lambda args: self._help(),
            "hostname": lambda args: state.host.name,
            "ls": lambda args: "  ".join(sorted(self._entries(args))),
            "uname": lambda args: f"Linux {state.host.name} {os.uname().machine}" if args else "Linux",
            "uptime": self._uptime,
            "whoami": lambda args: "demo",
        }

    def interact(self) -> int:
        print(f"{self._help()}. `exit` returns to the console.")
        with contextlib.suppress(EOFError, KeyboardInterrupt, OSError):
            while (line := input(f"demo@{self._state.host.name}:/$ ")).strip() != "exit":
                self.run_line(line)
        return 0

    def run_line(self, line: str) -> int:
        lexer = shlex.shlex(line, posix=True, punctuation_chars=True)
        lexer.whitespace_split = True
        try:
            argv = list(lexer)
        except ValueError as error:
            print(f"sh: {error}", file=sys.stderr)
            return SYNTAX_ERROR
        if any(token and set(token) <= SHELL_OPERATORS for token in argv):
            print("sh: a demo host has no pipes, lists or redirections; run one command", file=sys.stderr)
            return SYNTAX_ERROR
        return self.run(argv)

    def run(self, argv: Sequence[str]) -> int:
        match argv:
            case [] | ["true", *_]:
                return 0
            case ["false", *_]:
                return 1
            case ["sh", "-c", line]:
                return self.run_line(line)
            case ["sed", *args]:
                return self._sed(args)
            case [name, step, *options] if name == PATCH_STEP:
                return self._patch(step, options)
            case [name, *args] if name in self._commands:
                print(self._commands[name](args))
                return 0
        print(f"{argv[0]}: not available in the demo. {self._help()}", file=sys.stderr)
        return NOT_FOUND

    def _help(self) -> str:
        return f"A demo host has these commands: {', '.join(sorted([*self._commands, 'sed']))}"

    def _sed(self, args: Sequence[str]) -> int:
        """Replaces a word in a sample service's configuration, so that the user can fix the demo's incident."""
        edit = SED_ARGUMENTS.fullmatch(" ".join(args))
        if edit is None:
            print("sed: a demo host supports only `sed -i s/WORD/WORD/ SERVICE.conf`", file=sys.stderr)
            return SYNTAX_ERROR
        path = self._state.folder / edit["file"]
        try:
            path.write_text(path.read_text().replace(edit["old"], edit["new"]))
        except OSError as error:
            print(f"sed: {path.name}: {error.strerror}", file=sys.stderr)
            return 1
        return 0

    def _uptime(self, args: Sequence[str]) -> str:
        minutes, seconds = divmod(int(self._state.uptime_s()), 60)
        services = len(list(self._state.node_folder.glob("daemons/*/run.json")))
        return f"{time.strftime('%H:%M:%S')} up {minutes} min {seconds} s, services running: {services}"

    def _df(self, args: Sequence[str]) -> str:
        lines = ["Filesystem      Size   Used  Use%  Mounted on"]
        for disk in self._state.host.disks:
            used_gib = disk.used_bytes // GIB
            lines.append(
                f"{disk.device} {disk.size_gib:5}G {used_gib:5}G {disk.used_fraction:5.0%}  {disk.mount}"
            )
        return "\n".join(lines)

    def _entries(self, args: Sequence[str]) -> list[str]:
        path = Path("/", *(arg for arg in args if not arg.startswith("-")))
        if not self._state.folder_bytes(path):
            return []
        return list(FOLDERS.get(str(path), FILES))

    def _patch(self, step: str, options: Sequence[str]) -> int:
        """Runs a step of a patch job on the sample packages, in place of `agent.patches.patch_main`."""
        upgrades = [
            upgrade for upgrade in self._state.pending() if upgrade.security or "--security" not in options
        ]
        for option in options:
            if not option.startswith("--plan="):
                continue
            plan_file = Path(option.removeprefix("--plan=")).resolve()
            if not plan_file.parent.is_relative_to(self._state.node_folder.resolve()):
                print(f"{plan_file}: outside the demo host", file=sys.stderr)
                return 1
            store(plan_file, Plan(packages=[Package(*upgrade) for upgrade in upgrades]))
        if step == "upgrade":
            for upgrade in upgrades:
                print(f"Setting up sample package {upgrade.name} ({upgrade.to})")
                self._state.install(upgrade)
        return 0


def main(node_folder: str, *argv: str) -> int:
    shell = SampleShell(HostState(Path(node_folder)))
    return shell.run(argv) if argv else shell.interact()


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
