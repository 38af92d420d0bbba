"""Stand-ins for the programs that a demo must never start."""

from pathlib import Path

NAMES = ("apt", "apt-get", "dpkg", "dnf", "rpm", "systemctl", "systemd-run", "journalctl", "docker", "reboot")


class FakeSystemTools:
    """A folder of programs that only record their calls."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self._log = folder / "calls"
        folder.mkdir()
        self._log.touch()
        for name in NAMES:
            (folder / name).write_text(f'#!/bin/sh\necho {name} >>"{self._log}"\n')
            (folder / name).chmod(0o755)

    def calls(self) -> list[str]:
        return self._log.read_text().split()
