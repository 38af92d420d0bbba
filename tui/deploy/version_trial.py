"""Starts a version on a host, and goes back to the one before if it doesn't work.

Until the version is known to work, a unit beside the agent's would restore the old one if this host reboots.

This module is sent to the host with `on_host`, so it uses only the standard library and `ssh_login.SENT`.
"""

from __future__ import annotations

import json
import re
import shutil
import time
from pathlib import Path
from typing import TypedDict, cast

from tui.deploy.agent_service import put, read
from tui.deploy.host_facts import NodeRow, Record, version_number
from tui.deploy.host_order import Trouble, last, say
from tui.deploy.installation import UP, Installation
from tui.deploy.version_files import forget_pythons

TRIAL_S = 30.0
"""Time for a new version to come alive."""
FIRST_S = 60.0
"""The same for a first installation, where there is no version to go back to."""
SELF_CHECK_S = 120.0
SMALL_CODE = ("-OO", "-Xno_debug_ranges")
"""Python's flags for code without docstrings, `assert` and the columns of tracebacks."""
SELF_TEST_TRIES = 3
"""An agent that has just started may be too busy to answer."""


class Trial(TypedDict):
    """The version and the settings to go back to."""

    version: str
    record: Record
    config: str


class VersionTrial:
    """The start of the ordered version in one installation."""

    def __init__(self, here: Installation) -> None:
        self.here = here
        self.order = here.order

    def begun(self) -> NodeRow:
        """Starts the first version. If it fails, it is stopped, and its code stays for the next try."""
        here = self.here
        record = self.wanted()
        write(here.record_file, {**record, "row": None})
        here.point(record["version"])
        say(step="starting the agent")
        self.start(record)
        row = self.up_within(FIRST_S, record)
        if row is None:
            why = f"the agent was not alive within {FIRST_S:g} s{here.last_words()}"
            here.keeper.stop()
            raise Trouble(why)
        write(here.record_file, {**record, "row": row})
        forget_pythons(here)
        return row

    def tried(self, config: str) -> NodeRow:
        """Tries another version or other settings. Replaces the running process in place where possible, so that its
        daemons go on. `config`: the config.toml to go back to."""
        here = self.here
        before, was = here.version(), here.record() or {}
        record = self.wanted()
        row, pid = here.row(was), here.entry().get("pid", 0)
        write(here.trial_file, {"version": str(before), "record": was, "config": config})
        here.keeper.guard(before, here.current)
        say(step="starting the new version")
        here.point(record["version"])
        number = version_number(str(before))
        to = "the build before" if number == version_number(record["version"]) else f"version {number}"
        went_back = f"went back to {to}" + ("" if row else ", which didn't answer either")
        if before == record["version"]:
            changed = was["unit"] != record["unit"] or config != here.config.read()
            went_back = "went back to the settings before" if changed else ""
        if row is None:  # no checksum covers compiled files
            for folder in [*here.current.rglob("__pycache__")]:
                shutil.rmtree(folder, ignore_errors=True)
        after = "; ".join(filter(None, (went_back, f"`{here.keeper.log_command}` there shows more")))
        why, in_place = "", row is not None and was["unit"] == record["unit"] and pid > 0
        max_role = (row and row.get("max_role")) or "admin"
        if max_role == "observe" or self.order.get("max_role") not in (None, max_role):
            in_place = False  # such an agent refuses `qd update`
        if in_place and not (here.code / "versions" / str(before) / "bin/python3").exists():
            in_place = False  # an agent whose Python is gone may lack a module that its update needs
            self.compile(record)
            self.restart_without_goodbye()
        elif in_place:
            self.compile(record)
            asked = here.qd(str(before), "update", was["name"], "--yes", "--timeout", "25s")
            if asked.returncode:
                why = last(asked.stderr) or "the agent refused the upgrade"
        else:
            self.start(record)
        company = bool(row and row["others"])
        found = None if why else self.up_within(TRIAL_S, record, company, 0 if in_place else pid)
        if found is None:
            if not why and company and self.order.get("bind") and here.row(record):
                why = f"with --bind {self.order['bind']} the agent saw no other node within {TRIAL_S:g} s"
            why = why or f"the agent was not alive within {TRIAL_S:g} s{here.last_words()}"
            self.back(wait=row is not None or before != record["version"])
            raise Trouble(f"{why}; {after}")
        if why := self.self_test_failure(record):
            self.back(restart=True)
            if was["row"] and found["build"] == was["row"]["build"]:
                self.self_test_failure(was)  # or `qd doctor` would take the failure for that of what runs now
            raise Trouble(f"the self-test failed: {why}; {after}")
        write(here.record_file, {**record, "row": found})
        self.settled()
        for folder in (here.code / "versions").iterdir():
            if folder.name not in (before, record["version"]):
                shutil.rmtree(folder, ignore_errors=True)
        forget_pythons(here)
        return found

    def wanted(self) -> Record:
        """Returns the record of what shall run."""
        return cast(
            Record, {key: value for key, value in self.order.items() if key in Record.__annotations__}
        )

    def compile(self, record: Record) -> None:
        """Has another process compile the modules of a version that has not run yet. An agent that had to do so itself would
        keep 5 MB more for life, and a slow host would not update in time. It runs behind the link `current`, as the agent
        does: the archive of modules is valid for one path only. From 0.5.0 on that archive is all that stays."""
        is_small = [int(part) for part in re.findall(r"\d+", version_number(record["version"]))] >= [0, 5]
        compiled = self.here.code / "versions" / ".compiled"
        flags = [*SMALL_CODE, f"-Xpycache_prefix={compiled}"] * is_small
        self.here.qd(
            None, "agent", "--mesh", record["mesh"], "--self-check", flags=flags, timeout=SELF_CHECK_S
        )
        shutil.rmtree(compiled, ignore_errors=True)

    def start(self, record: Record) -> None:
        """Starts a version that has not run yet."""
        self.compile(record)
        self.here.keeper.install(record["unit"])
        self.here.keeper.restart()

    def restart_without_goodbye(self) -> None:
        """A goodbye would end the agent's daemons."""
        self.here.keeper.kill()
        time.sleep(0.5)
        self.here.keeper.restart()

    def up_within(
        self, limit_s: float, record: Record, company: bool = False, pid: int = 0
    ) -> NodeRow | None:
        """Returns the node's row once it is alive with the code on disk, in another process than `pid`, and sees other
        nodes if `company` asks for that."""
        until = time.monotonic() + limit_s
        while time.monotonic() < until:
            row = None if pid and self.here.entry().get("pid") == pid else self.here.row(record)
            if row and row["state"] in UP and row["fresh"] is not False and (row["others"] or not company):
                return row
            time.sleep(0.3)
        return None

    def self_test_failure(self, record: Record) -> str:
        """Returns why the running agent fails its self-test; empty if it passes, or is of a version that has none."""
        words = ("doctor", "--self-test", "--json", "--mesh", record["mesh"], "--via", record["name"])
        for _ in range(SELF_TEST_TRIES):
            asked = self.here.qd(str(self.here.version()), *words)
            if "No such option" in asked.stderr:
                say(step="this version has no self-test")
                return ""
            try:
                (check,) = json.loads(asked.stdout)["checks"]
            except (ValueError, KeyError, TypeError):
                time.sleep(1.0)
            else:
                return (
                    ""
                    if check["ok"]
                    else f"the agent can't run commands: {check.get('reason') or check['text']}"
                )
        return last(asked.stderr) or f"qd doctor: exit {asked.returncode}"

    def back(self, restart: bool = False, wait: bool = True) -> None:
        """Restores the version before. Restarts nothing if that one never stopped; otherwise its daemons go on.
        `restart`: the new version is known to run. Its build may be the same, as with only another Python.
        `wait`: the version before can be expected to come alive."""
        here = self.here
        trial = read(here.trial_file, Trial)
        if trial is None:
            return
        record = trial["record"]
        if trial.get("config") not in (None, here.config.read()):
            put(here.config.file, trial["config"])  # the version before may not know a new setting
        here.point(trial["version"])
        here.keeper.install(record["unit"])
        row, before = here.row(record), record["row"]
        if restart or not row or not before or row["state"] not in UP or row["build"] != before["build"]:
            self.restart_without_goodbye()
            self.up_within(TRIAL_S if wait else 0, record)
        self.settled()

    def settled(self) -> None:
        self.here.keeper.guard(None, self.here.current)
        if self.here.trial_file.exists():
            self.here.trial_file.unlink()


def write(path: Path, what: Record | Trial) -> None:
    put(path, json.dumps(what, indent=1) + "\n")
