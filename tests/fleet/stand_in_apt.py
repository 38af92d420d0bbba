"""A stand-in for apt that only tells of pending upgrades, so that agents have the same ones on every machine."""

import os
from pathlib import Path

NO_SOURCES = {"APT_CONFIG": str(Path(__file__).with_name("no_sources.apt.conf"))}
"""Environment in which the real apt has nothing to read."""
SCRIPT = """#!/bin/sh
case "$1" in
indextargets) echo "http://deb.example.org stable Packages {folder}/stable_Packages" ;;
--simulate) cat "{folder}/pending" ;;
esac
"""


class StandInApt:
    """The programs and their data in `folder`. Agents with `env` ask them, and fetch no lists."""

    def __init__(self, folder: Path) -> None:
        folder.mkdir()
        self.pending = folder / "pending"
        """File with the output of `apt-get --simulate`."""
        self.env = {"PATH": f"{folder}:{os.environ['PATH']}", "QD_REFRESH_PATCHES": "false"}
        (folder / "stable_Packages").touch()
        for name in ("apt-get", "apt-cache"):
            (folder / name).write_text(SCRIPT.format(folder=folder))
            (folder / name).chmod(0o755)

    def offer(self, count: int, version: int = 1) -> None:
        """Has that many upgrades pending; every fourth is a security fix."""
        suites = ("stable-security", "stable", "stable", "stable")
        lines = (
            f"Inst package-{n} [1.{version - 1}] (1.{version} Debian:12/{suites[n % 4]} [amd64])\n"
            for n in range(count)
        )
        self.pending.write_text("".join(lines))
