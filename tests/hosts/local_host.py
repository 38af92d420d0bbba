"""Runs the host side of `qd deploy` on this machine, without ssh."""

import json
import subprocess
import sys
from pathlib import Path
from typing import Any

from tui.deploy.ssh import ssh_login


class LocalHost:
    """A folder that takes the place of a host, with one agent. A loop keeps the agent running, as for a user without a
    service manager. Its user lets nobody else read new files."""

    def __init__(self, folder: Path, runner: str = sys.executable) -> None:
        """`runner` is the Python that runs the installer."""
        self._runner = runner
        self.python = {"path": sys.executable, "version": list(sys.version_info[:2])}
        self.code = code = folder / "code"
        self.place = {
            "code": str(code),
            "home": str(code / "home"),
            "user": True,
            "units": "",
            "folder": str(folder),
        }

    def order(self, do: str, payload: bytes = b"", **more: Any) -> dict[str, Any]:
        size, program = ssh_login._program()
        what = {"do": do, **self.place, "python": self.python, **more}
        done = subprocess.run(
            [self._runner, "-c", f"import sys; exec(sys.stdin.buffer.read({size}))"],
            input=program + json.dumps(what).encode() + b"\n" + payload,
            capture_output=True,
            timeout=120,
            umask=0o077,
        )
        answers = [a for line in done.stdout.decode().splitlines() if (a := ssh_login._parse_response(line))]
        assert answers, done.stderr.decode()
        return answers[-1]
