"""Reads this host's cron jobs, in the subprocess of a `Reader`; see crontab(5)."""

import contextlib
import json
import os
import re
import subprocess
from collections.abc import Iterator
from datetime import datetime
from pathlib import Path

from cronsim import CronSim, CronSimError
from msgspec.structs import replace

from agent.host.services.service import parse_cgroup
from agent.host.timers.timer_list import CronJob, CronRequest, Crontabs
from agent.spec.schedule import SHORT_FORMS, normalize_schedule
from agent.system.platform.privileges import agent_user
from agent.system.processes.process_id import name_of, pids
from discovery.text import os_text

USER_FOLDERS = ("var/spool/cron/crontabs", "var/spool/cron")
"""Folders with one crontab for each user: Debian's and Alpine's, and Red Hat's."""
PERIODS = ("hourly", "daily", "weekly", "monthly", "yearly")
DAEMONS = ("cron", "crond")
FILE_MAX_BYTES = 1 << 20
PROGRAM_TIMEOUT_S = 2.0
JOURNAL_LINES = 5000
_VARIABLE = re.compile(r"""["']?(\w+)["']?\s*=\s*["']?(.*?)["']?""")
_SCHEDULE = r"-?(?P<schedule>@[a-z]+|(?:[\d*,/~-]+\s+){3}[\w*,/~-]+\s+[\w*,/~-]+)\s+"
_USER_JOB = re.compile(_SCHEDULE + r"(?P<command>.+)")
_SYSTEM_JOB = re.compile(_SCHEDULE + r"(?P<user>[\w.@$-]+)\s+(?P<command>.+)")
_INPUT = re.compile(r"(?<!\\)%.*")
"""The part of a command that cron passes as its standard input."""
_DEBIAN_NAME = re.compile(r"[A-Za-z0-9_-]+")
_OTHER_NAME = re.compile(r"(?![.#]).*(?<!~)(?<!\.rpmsave)(?<!\.rpmorig)(?<!\.rpmnew)")
_IDLE_SCRIPT = re.compile(rb"^if \[ -[de] /run/systemd/system \] *; *then\s+exit 0\s+fi", re.MULTILINE)
_IDLE_COMMAND = re.compile(r"test -[de] /run/systemd/system \|\| [^;]*")
"""These match the jobs that Debian ships for hosts without systemd. With systemd, a timer does their work."""
_STARTED = re.compile(r"\((\S+)\) CMD \((?:\[\d+\] )?(.*)\)")


def read_crontabs(request: CronRequest) -> Crontabs:
    """Returns the jobs of all crontabs, and the scripts in folders such as /etc/cron.daily."""
    root = Path(request.root)
    found = Crontabs()
    for path in (root / "etc/crontab", *_job_files(root, "etc/cron.d", found)):
        _read_file(root, path, None, found)
    found.jobs += _periodic_scripts(root, found)
    for folder in USER_FOLDERS:
        for path in _list_folder(root, folder, found):
            if not path.name.startswith((".", "tmp.")):  # `crontab -e` writes tmp.XXXXXX
                _read_file(root, path, os_text(path.name), found)
    if found.denied and os.geteuid() != 0:
        parse_crontab(_output_of("crontab", "-l"), f"crontab:{agent_user()}", agent_user(), found)

    if (root / "run/systemd/system").is_dir():
        found.jobs = [
            replace(job, next_ms=None) if _yields_to_systemd(root, job) else job for job in found.jobs
        ]
    if found.jobs:
        starts = _last_starts()
        found.jobs = [replace(job, last_ms=starts.get((job.user, job.started_as))) for job in found.jobs]
        names = {pid: name_of(pid) for pid in pids()}
        daemons = sorted(pid for pid, name in names.items() if name in DAEMONS)
        found.unit = next(filter(None, map(_unit_of, daemons)), None)
        if 1 in names and not daemons:  # `hidepid` hides process 1 too
            found.notes.append("cron isn't running, so its jobs don't start")
    return found


def _yields_to_systemd(root: Path, job: CronJob) -> bool:
    if job.schedule not in PERIODS:
        return bool(_IDLE_COMMAND.fullmatch(job.command))
    with contextlib.suppress(OSError), (root / job.name.lstrip("/")).open("rb") as script:
        return bool(_IDLE_SCRIPT.search(script.read(FILE_MAX_BYTES)))
    return False


def _unit_of(pid: int) -> str | None:
    with contextlib.suppress(OSError):
        unit, _ = parse_cgroup(Path(f"/proc/{pid}/cgroup").read_text(errors="replace"))
        return unit
    return None


def parse_crontab(text: str, source: str, owner: str | None, found: Crontabs) -> None:
    """Adds the jobs of one crontab to `found`. Without an `owner`, each line names its user."""
    environment: list[str] = []
    for number, line in enumerate(map(str.strip, text.split("\n")), 1):
        if not line or line.startswith("#"):
            continue
        if variable := _VARIABLE.fullmatch(line):
            environment = [*environment, f"{variable[1]}={variable[2]}"]
        elif job := (_USER_JOB if owner else _SYSTEM_JOB).fullmatch(line):
            schedule = " ".join(job["schedule"].split())
            command = _INPUT.sub("", job["command"]).replace("\\%", "%").strip()
            user = owner or job["user"]
            next_ms = _next_run_ms(schedule)
            found.jobs.append(
                CronJob(f"{source}:{number}", schedule, user, command, command, environment, next_ms)
            )
        else:
            found.notes.append(f"{source}:{number} isn't a valid line of a crontab")


def _next_run_ms(schedule: str) -> int | None:
    """Returns the next time of a schedule in the host's time zone; None for `@reboot`, or if it is unknown."""
    normalized = normalize_schedule(schedule)
    with contextlib.suppress(CronSimError, StopIteration):
        due = next(CronSim(SHORT_FORMS.get(normalized, normalized), datetime.now()))
        return round(due.timestamp()) * 1000
    return None


def _periodic_scripts(root: Path, found: Crontabs) -> list[CronJob]:
    """Returns a job for each script in a folder such as /etc/cron.daily, with the schedule of the folder's crontab line."""
    has_anacron = (root / "usr/sbin/anacron").exists()
    scripts = []
    for period in PERIODS:
        folder = f"etc/cron.{period}"
        runners = [job for job in found.jobs if "run-parts" in job.command and folder in job.command]
        # anacron picks its own times for all but the hourly scripts.
        runner = runners[0] if runners and (period == "hourly" or not has_anacron) else None
        for path in _job_files(root, folder, found):
            if os.access(path, os.X_OK):
                name = _host_path(root, path)
                script = CronJob(name, period, "root", name)
                if runner is not None:
                    script = replace(script, started_as=runner.command, next_ms=runner.next_ms)
                scripts.append(script)
    return scripts


def _job_files(root: Path, folder: str, found: Crontabs) -> Iterator[Path]:
    """Yields the files of a folder that cron doesn't skip. Debian's cron skips each name with a dot."""
    pattern = _DEBIAN_NAME if (root / "etc/debian_version").exists() else _OTHER_NAME
    return (path for path in _list_folder(root, folder, found) if pattern.fullmatch(path.name))


def _list_folder(root: Path, folder: str, found: Crontabs) -> list[Path]:
    try:
        return sorted(path for path in (root / folder).iterdir() if path.is_file())
    except PermissionError:
        found.denied.append(f"/{folder}")
    except FileNotFoundError, NotADirectoryError:
        pass
    return []


def _read_file(root: Path, path: Path, owner: str | None, found: Crontabs) -> None:
    source = f"crontab:{owner}" if owner else _host_path(root, path)
    try:
        with path.open("rb") as file:
            text = file.read(FILE_MAX_BYTES).decode(errors="backslashreplace")
    except PermissionError:
        found.denied.append(_host_path(root, path))
    except FileNotFoundError:
        pass
    else:
        if text.startswith("# DO NOT EDIT THIS FILE"):  # three lines that Debian's `crontab -l` doesn't show
            text = text.split("\n", 3)[-1]
        parse_crontab(text, source, owner, found)


def _host_path(root: Path, path: Path) -> str:
    return os_text("/" / path.relative_to(root))


def _last_starts() -> dict[tuple[str, str], int]:
    """Returns when cron last started each (user, command), according to cron's latest lines in the systemd journal."""
    fields = "--output-fields=MESSAGE"
    output = _output_of("journalctl", "-tCRON", "-tCROND", f"-n{JOURNAL_LINES}", "-qojson", fields)
    starts = {}
    for entry in map(json.loads, output.splitlines()):
        started = _STARTED.fullmatch(str(entry.get("MESSAGE")))
        if started:
            command = started[2].replace("\\%", "%").strip()
            starts[started[1], command] = int(entry["__REALTIME_TIMESTAMP"]) // 1000
    return starts


def _output_of(*argv: str) -> str:
    """Returns the output of a program; empty if it is missing or slow."""
    try:
        done = subprocess.run(argv, capture_output=True, timeout=PROGRAM_TIMEOUT_S, check=False)
    except OSError, subprocess.TimeoutExpired:
        return ""
    return done.stdout.decode(errors="backslashreplace")
