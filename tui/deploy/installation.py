"""One agent's place on a host, and what is there.

This module is sent to the host with `on_host`, so it uses only the standard library and `ssh_login.SENT`.
"""

from __future__ import annotations

import json
import os
from pathlib import Path
from typing import Any, TypedDict, cast

from tui.deploy.agent_service import Loop, Systemd, ran, read
from tui.deploy.host_config import ConfigFile
from tui.deploy.host_facts import RECORD, NodeRow, Record
from tui.deploy.host_order import Order

UP = ("alive", "degraded", "draining")
"""States of a running node. A drained node stays drained."""


class RunFile(TypedDict, total=False):
    pid: int
    pub: str


class Installation:
    """One agent's place on this host: its code, its home, its unit."""

    def __init__(self, order: Order) -> None:
        self.order = order
        self.code = Path(order["code"])
        self.home = Path(order["home"])
        units, user = order["units"], order["user"]
        self.keeper: Systemd | Loop = Systemd(Path(units), user) if units else Loop(self.code)
        self.current = self.code / "current"
        self.record_file = self.code / RECORD
        self.commands = Path(order["folder"], ".local/bin") if user else Path("/usr/local/bin")
        self.trial_file = self.code / "trial.json"
        self.config = ConfigFile(self.home / "config" / "config.toml", order)

    def record(self) -> Record | None:
        return read(self.record_file, Record)

    def version(self) -> str | None:
        """Returns the version that the link `current` points to."""
        return self.current.readlink().name if self.current.is_symlink() else None

    def has_run(self) -> bool:
        """Returns True if some version has been alive here, to which a failed one can go back."""
        return self.version() is not None and bool((self.record() or {}).get("row"))

    def point(self, version: str) -> None:
        new = self.current.with_name("current.new")
        if new.is_symlink():
            new.unlink()
        new.symlink_to(Path("versions", version))
        new.replace(self.current)

    def meshes(self) -> list[str]:
        return sorted(path.parent.name for path in self.home.glob("config/meshes/*/mesh.key"))

    def foreign(self) -> bool:
        """Returns True if a unit of that name was written by somebody else."""
        return self.keeper.unit.exists() and not self.record_file.exists()

    def entry(self) -> RunFile:
        """Returns the agent's run file; empty while none runs."""
        for path in (self.home / "run").glob("*.json"):
            found = read(path, RunFile) or {}
            if Path(f"/proc/{found.get('pid')}").exists():
                return found
        return {}

    def last_words(self) -> str:
        """Returns the agent's last log lines, to be added to an error."""
        lines = [
            line.strip() for line in self.keeper.last_lines() if line.startswith("qd: ") or "Error: " in line
        ]
        return f": {lines[-1].removeprefix('qd: ')}" if lines else ""

    def row(self, record: Record) -> NodeRow | None:
        """Returns the node's row, as it reports itself; None while it doesn't answer."""
        version = self.version()
        if version is None:
            return None
        asked = self.qd(version, "nodes", "--json", "--mesh", record["mesh"], "--via", record["name"])
        try:
            rows = json.loads(asked.stdout)
            row = next(row for row in rows if row["name"] == record["name"] and row["source"] == "self")
        except (ValueError, StopIteration, TypeError, KeyError):
            return None
        others = sum(other["id"] != row["id"] and other["state"] in UP for other in rows)
        summary = {key: row.get(key) for key in ("id", "state", "addr", "build", "fresh", "tags", "max_role")}
        return cast(NodeRow, {**summary, "others": others, "pub": self.entry().get("pub")})

    def qd(self, version: str, *words: str, **how: Any) -> Any:
        """Runs the `qd` of that version in the agent's home."""
        return self.python(version, "tui.cli", *words, "--home", str(self.home), **how)

    def python(self, version: str, module: str, *words: str, **how: Any) -> Any:
        """Runs a module of that version, or of the ordered one if the Python of that version is gone."""
        env = {key: value for key, value in os.environ.items() if not key.startswith(("QD_", "PYTHON"))}
        versions = (self.code / "versions" / each for each in (version, self.order.get("version", version)))
        program = next((path for each in versions if (path := each / "bin" / "python3").exists()), "python3")
        return ran([str(program), "-P", "-m", module, *words], env=env, **how)
