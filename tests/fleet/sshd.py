"""Runs a real sshd on 127.0.0.1 at a free port, with its own host key and authorized keys."""

import os
import subprocess
from collections.abc import Sequence
from pathlib import Path

from tests.free_port import free_port
from tests.needs import find, need
from tests.waiting import wait_until


class Sshd:
    """An sshd that accepts `key` for the user who runs the test. `inside` holds the first words of the command line if
    it runs in another network namespace, `settings` further lines of sshd_config. Use as a context manager."""

    def __init__(
        self, folder: Path, port: int | None = None, inside: Sequence[str] = (), settings: str = ""
    ) -> None:
        need("sshd", "ssh-keygen")
        folder.mkdir(parents=True)
        self.port = free_port() if port is None else port
        self.key = folder / "key"
        for key in (self.key, folder / "host"):
            subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", key], check=True)
        self.host_key = " ".join((folder / "host.pub").read_text().split()[:2])
        if os.geteuid() == 0:
            Path("/run/sshd").mkdir(
                mode=0o755, exist_ok=True
            )  # where it locks itself in; its service makes it otherwise
        self.log = folder / "log"
        config = folder / "config"
        config.write_text(
            f'Port {self.port}\nListenAddress 127.0.0.1\nHostKey "{folder / "host"}"\nPidFile none\nUsePAM no\n'
            f'AuthorizedKeysFile "{self.key}.pub"\nStrictModes no\nPasswordAuthentication no\nPermitRootLogin yes\n'
            f"{settings}\n"
        )
        self._argv = [*inside, str(find("sshd")), "-D", "-f", str(config), "-E", str(self.log)]

    def __enter__(self) -> Sshd:
        self._process = subprocess.Popen(self._argv, stdin=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
        wait_until(lambda: self.log.exists() and "listening" in self.log.read_text(), f"sshd: {self.log}")
        return self

    def __exit__(self, *_: object) -> None:
        self._process.terminate()
        self._process.wait(60)


SETTINGS_OF_AN_OPERATOR = """
ControlMaster auto
ControlPath {folder}/shared
ControlPersist yes
RemoteCommand tmux attach
SessionType none
StdinNull yes
ForkAfterAuthentication yes
RequestTTY force
PermitLocalCommand yes
LocalCommand sleep 1000
LocalForward {port} localhost:22
RemoteForward {port} localhost:22
ExitOnForwardFailure yes
"""
"""Settings of ~/.ssh/config that suit a login by hand. Each would redirect, hang or fork the ssh of a program."""


def ssh_with_settings(folder: Path) -> Path:
    """Makes a folder for PATH whose `ssh` reads its settings from `folder/config`, not from the home of the user who runs
    the tests. Returns the folder."""
    need("ssh")
    programs = folder / "bin"
    programs.mkdir()
    (programs / "ssh").write_text(f'#!/bin/sh\nexec {find("ssh")} -F {folder / "config"} "$@"\n')
    (programs / "ssh").chmod(0o755)
    return programs
