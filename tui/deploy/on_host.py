"""The part of `qd deploy` that runs on the host, in the host's own Python or in the one that was brought before. It comes
over ssh and uses only the standard library and the modules of `ssh_login.SENT`.

The first line on stdin is the order, a JSON object, followed by its payload. A line on stdout that begins with MARK is
an answer: a step, or the result. Each order can be repeated and leaves what exists.

A new version is tried by a process of its own, which survives a lost connection. Until the version is known to work, a
unit beside the agent's would restore the old one if this host reboots.
"""

from __future__ import annotations

import errno
import fcntl
import json
import os
import re
import shlex
import shutil
import signal
import socket
import sys
import tarfile
import time
from pathlib import Path
from typing import IO, Any, TypedDict, cast

from agent.process.system.textfiles import decode_text
from tui.deploy.agent_service import Loop, Systemd, put, ran, read
from tui.deploy.host_command import link_command, make_group, remove_group, unlink_command
from tui.deploy.host_facts import (
    RECORD,
    Installed,
    NodeRow,
    Record,
    damaged_file,
    others,
    unknown_certificates,
    write_checksums,
)
from tui.deploy.needrestart import exempt_agent, remove_exemption

MARK = "quarterdeck "
NOEXEC = "its file system is mounted noexec, so no program runs from there; mount it with exec"
SSH_PORT = 22
SHEBANG_MAX = 120
"""Characters of a path that every kernel takes in the first line of a program."""
OWN_PORT_LINE = re.compile(r"^ssh_port = (\d+)  # from qd deploy\n", re.MULTILINE)
PORT_SET = re.compile(r"^\s*[\"']?ssh_port\b", re.MULTILINE)
MAX_ROLE_LINE = re.compile(r"^[ \t]*[\"']?max_role[\"']?[ \t]*=.*\n?", re.MULTILINE)
TRIAL_S = 30.0
"""Time for a new version to come alive."""
FIRST_S = 60.0
"""The same for a first installation, where there is no version to go back to."""
SELF_TEST_TRIES = 3
"""An agent that has just started may be too busy to answer."""
FULL_BYTES = 2**20
"""A disk with less free space counts as full."""
OTHERS_S = 120.0
"""Time to wait for another deployment of this host."""
UP = ("alive", "degraded", "draining")
"""States of a running node. A drained node stays drained."""


class Order(Record, total=False):
    """An order: the method `do` of `Here`, the agent's place, and the record of what shall run."""

    do: str
    code: str
    home: str
    folder: str
    units: str
    user: bool
    ssh_port: int | None
    programs: dict[str, str]
    leaves: bool
    max_role: str | None
    damaged: list[str]


class Trial(TypedDict):
    """The version and the settings to go back to."""

    version: str
    record: Record
    config: str


class RunFile(TypedDict, total=False):
    pid: int
    pub: str


class Trouble(Exception):
    """Raised with one line that says why something can't be done."""


def say(**what: Any) -> None:
    """Prints one answer. Goes on if nobody listens any more."""
    try:
        sys.stdout.write(MARK + json.dumps(what) + "\n")
        sys.stdout.flush()
    except OSError:
        pass


def main() -> None:
    of_login = f"/run/user/{os.getuid()}"
    if Path(of_login).is_dir():
        os.environ.setdefault("XDG_RUNTIME_DIR", of_login)
    if os.getuid() == 0:
        os.umask(
            0o022
        )  # root's own may keep other users from running the code; keys have a folder of their own
    order = json.loads(sys.stdin.buffer.readline())
    try:
        done = getattr(Here(order), order["do"])(sys.stdin.buffer)
    except Trouble as why:
        say(failed=str(why))
    except OSError as why:
        full = why.errno in (errno.ENOSPC, errno.EDQUOT)
        where = order["code"] if full else why.filename
        say(failed=f"{where}: {why.strerror}" + "; make room there" * full if where else str(why))
    except (EOFError, tarfile.TarError) as why:
        say(failed=f"the upload is incomplete: {why}")
    else:
        say(done=done)


# --- what is ours on it


class Here:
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
        self.config_file = self.home / "config" / "config.toml"

    # --- orders

    def stand(self, _: Any) -> Installed:
        """Returns what is installed, after any other deployment has ended. Changes nothing."""
        with Alone(self):
            record = self.record()
            return {
                "there": self.code.is_dir(),
                "record": record,
                "version": self.version(),
                "row": self.row(record) if record else None,
                "trial": self.trial_file.exists(),
                "meshes": self.meshes(),
                "foreign": self.foreign(),
                "configured": self.config() == self.wanted_config(),
                "damaged": damaged_file(self.current) if self.version() else "",
                "others": others(self.code),
            }

    def put(self, payload: IO[bytes]) -> None:
        """Unpacks a version beside the others, completely or not at all. It replaces a damaged copy of itself."""
        versions = self.code / "versions"
        versions.mkdir(parents=True, exist_ok=True)
        if os.getuid() == 0:
            for folder in (self.code, versions):
                folder.chmod(0o755)  # an earlier version left them as root's umask made them
        if os.statvfs(versions).f_flag & os.ST_NOEXEC:
            raise Trouble(f"{self.code}: {NOEXEC}")
        with Alone(self, mend=True):
            for left in versions.glob(".*"):
                shutil.rmtree(left, ignore_errors=True)
            target = versions / self.order["version"]
            if target.is_dir() and not damaged_file(target):
                return
            new = versions / f".{target.name}"
            try:
                self.unpack(payload, new)
                os.sync()  # a name that is there after a power cut stands for a version that is whole
                if target.is_dir():
                    target.rename(new.with_name(".damaged"))
                new.rename(target)
            except OSError:
                self.discard(new)
                raise
            finally:
                for left in versions.glob(".*"):
                    shutil.rmtree(left, ignore_errors=True)

    def damaged_keys(self, _: Any) -> list[str]:
        """Returns the key files that another `join` would repair; none if the version can't tell."""
        asked = self.python(self.order["version"], "tui.deploy.key_check", str(self.home), self.order["mesh"])
        return [] if asked.returncode else list(json.loads(asked.stdout))

    def join(self, payload: IO[bytes]) -> None:
        """Joins a mesh. The token comes on stdin, so it appears in no command line and in no file."""
        token = payload.readline()
        with Alone(self, mend=True):
            damaged = [Path(path) for path in self.order.get("damaged", ())]
            if self.order["mesh"] in self.meshes() and not damaged:
                return
            self.home.mkdir(mode=0o700, parents=True, exist_ok=True)
            key = self.home / "config" / "meshes" / self.order["mesh"] / "mesh.key"
            former = {path: path.rename(f"{path}.former") for path in {key, *damaged} if path.exists()}
            operators = self.home / "config" / "authorized_operators"
            allowed = operators.read_bytes() if damaged and operators.exists() else b""
            asked = self.qd(self.order["version"], "join", "-", "--json", input=token, timeout=60)
            if allowed and allowed != operators.read_bytes():
                operators.write_bytes(allowed)  # a repair gives nobody access
            for path, aside in former.items():
                if path.exists():
                    aside.unlink()
                else:
                    aside.rename(path)
            if asked.returncode:
                raise Trouble(last(asked.stderr) or f"qd join: exit {asked.returncode}")

    def run(self, _: Any) -> NodeRow:
        """Runs a version as the service with the order's settings, and goes back if the node isn't alive in time or
        fails its self-test. A separate process does this, so that it survives a lost connection."""
        reading, writing = os.pipe()
        child = os.fork()
        if child == 0:
            os.close(reading)
            os.setsid()
            for number in (signal.SIGHUP, signal.SIGPIPE, signal.SIGTERM):
                signal.signal(number, signal.SIG_IGN)
            answer: dict[str, NodeRow | str]
            try:
                with Alone(self, mend=True):
                    try:
                        config = self.config()
                        self.configure()
                        answer = {"done": self.tried(config) if self.has_run() else self.begun()}
                    finally:
                        self.make_room()
            except Trouble as why:
                answer = {"failed": str(why)}
            except Exception as why:
                answer = {"failed": f"{type(why).__name__}: {why}"}
            try:
                os.write(writing, json.dumps(answer).encode())
            except OSError:
                pass
            os._exit(0)
        os.close(writing)
        with os.fdopen(reading, "rb") as file:
            outcome = json.loads(file.read() or b'{"failed": "the trial was killed"}')
        os.waitpid(child, 0)
        if "failed" in outcome:
            raise Trouble(outcome["failed"])
        done: NodeRow = outcome["done"]
        return done

    def self_test(self, _: Any) -> None:
        """Has the running agent start a harmless program. Trouble if it can't."""
        with Alone(self):
            if why := self.self_test_failure(self.record() or {}):
                raise Trouble(why)

    def leave(self, _: Any) -> None:
        """Tells the following drain to leave the host's own services running (`adoption.LEAVING_FILE`), or
        no longer."""
        record = self.record() or {}
        folder = self.home / "state" / str(record.get("mesh")) / str(record.get("name"))
        if not self.order["leaves"]:
            (folder / "leaving").unlink(missing_ok=True)
        elif folder.is_dir():
            (folder / "leaving").touch()

    def remove(self, _: Any) -> dict[str, bool]:
        """Stops the service and removes unit, code, state and keys."""
        if self.foreign():
            raise Trouble(f"{self.keeper.unit}: not written by qd deploy; delete it by hand")
        if not self.code.is_dir():
            return {"there": False}
        with Alone(self):
            say(step="stopping the agent")
            self.keeper.stop()
            self.keeper.remove()
            unlink_command(self.code, self.commands)
            if not self.order["user"]:
                remove_group(self.code)
                remove_exemption()
            say(step="deleting code, state and keys")
            for folder in (self.home, self.code):
                if folder.is_dir():
                    shutil.rmtree(folder)
            for folder in (
                self.keeper.unit.parent / "default.target.wants",
                self.keeper.unit.parent,
                self.commands,
                self.code,
            ):
                forsake(folder, Path(self.order["folder"]))
        return {"there": True}

    # --- files of a version

    def unpack(self, payload: IO[bytes], new: Path) -> None:
        """Makes a virtual environment in `new` with the packages of the archive."""
        interpreter = Path(self.order["python"]["path"])
        site = new / "lib" / "python{}.{}".format(*self.order["python"]["version"]) / "site-packages"
        site.mkdir(parents=True)
        (new / "bin").mkdir()
        with tarfile.open(fileobj=payload, mode="r|gz") as archive:
            if hasattr(tarfile, "data_filter"):
                archive.extraction_filter = tarfile.data_filter
            archive.extractall(site)
        settings = f"home = {interpreter.parent}\ninclude-system-site-packages = false\n"
        (new / "pyvenv.cfg").write_text(settings, encoding="utf-8")
        for name in ("python3", "python"):
            (new / "bin" / name).symlink_to(interpreter)
        for name, module in self.order["programs"].items():
            begin = first_lines(self.current / "bin" / "python3")
            program = new / "bin" / name
            text = f"{begin}\nimport sys\n\nfrom {module} import main\n\nsys.exit(main())\n"
            program.write_text(text, encoding="utf-8")
            program.chmod(0o755)
        if file := unknown_certificates(new / "bin" / "python3"):
            text = f'import os\n\nos.environ.setdefault("SSL_CERT_FILE", "{file}")\n'
            (site / "sitecustomize.py").write_text(text, encoding="utf-8")
        write_checksums(new)

    def discard(self, folder: Path) -> None:
        """Removes a version that the disk can't take, and the Python that an upgrade has brought for it."""
        shutil.rmtree(folder, ignore_errors=True)
        if self.has_run():
            self.forget_pythons()

    def make_room(self) -> None:
        """Removes the ordered version if it doesn't run and the disk is full: it has fitted, but its compiled files have
        taken the rest."""
        ordered = self.order["version"]
        unused = ordered != self.version() and not self.trial_file.exists()
        if unused and shutil.disk_usage(self.code).free < FULL_BYTES:
            self.discard(self.code / "versions" / ordered)

    # --- trying a version

    def has_run(self) -> bool:
        """Returns True if some version has been alive here, to which a failed one can go back."""
        return self.version() is not None and bool((self.record() or {}).get("row"))

    def begun(self) -> NodeRow:
        """Starts the first version. If it fails, it is stopped, and its code stays for the next try."""
        record = self.wanted()
        write(self.record_file, {**record, "row": None})
        self.point(record["version"])
        say(step="starting the agent")
        self.start(record)
        row = self.up_within(FIRST_S, record)
        if row is None:
            why = f"the agent was not alive within {FIRST_S:g} s{self.last_words()}"
            self.keeper.stop()
            raise Trouble(why)
        write(self.record_file, {**record, "row": row})
        self.forget_pythons()
        return row

    def tried(self, config: str) -> NodeRow:
        """Tries another version or other settings. Replaces the running process in place where possible, so that its
        daemons go on. `config`: the config.toml to go back to."""
        before, was = self.version(), self.record() or {}
        record = self.wanted()
        row, pid = self.row(was), self.entry().get("pid", 0)
        write(self.trial_file, {"version": str(before), "record": was, "config": config})
        self.keeper.guard(before, self.current)
        say(step="starting the new version")
        self.point(record["version"])
        went_back = f"went back to {before}" + ("" if row else ", which didn't answer either")
        if before == record["version"]:
            changed = was["unit"] != record["unit"] or config != self.config()
            went_back = "went back to the settings before" if changed else ""
        if row is None:  # no checksum covers compiled files
            for folder in [*self.current.rglob("__pycache__")]:
                shutil.rmtree(folder, ignore_errors=True)
        after = "; ".join(filter(None, (went_back, f"`{self.keeper.log_command}` there shows more")))
        why, in_place = "", row is not None and was["unit"] == record["unit"] and pid > 0
        max_role = (row and row.get("max_role")) or "admin"
        if max_role == "observe" or self.order.get("max_role") not in (None, max_role):
            in_place = False  # such an agent refuses `qd update`
        if in_place:
            asked = self.qd(str(before), "update", was["name"], "--yes", "--timeout", "25s")
            if asked.returncode:
                why = last(asked.stderr) or "the agent refused the upgrade"
        else:
            self.start(record)
        company = bool(row and row["others"])
        found = None if why else self.up_within(TRIAL_S, record, company, 0 if in_place else pid)
        if found is None:
            why = why or f"the agent was not alive within {TRIAL_S:g} s{self.last_words()}"
            self.back(wait=row is not None or before != record["version"])
            raise Trouble(f"{why}; {after}")
        if why := self.self_test_failure(record):
            self.back(restart=True)
            if was["row"] and found["build"] == was["row"]["build"]:
                self.self_test_failure(was)  # or `qd doctor` would take the failure for that of what runs now
            raise Trouble(f"the self-test failed: {why}; {after}")
        write(self.record_file, {**record, "row": found})
        self.settled()
        for folder in (self.code / "versions").iterdir():
            if folder.name not in (before, record["version"]):
                shutil.rmtree(folder, ignore_errors=True)
        self.forget_pythons()
        return found

    def forget_pythons(self) -> None:
        """Removes the Pythons that no version here needs any more."""
        versions = (self.code / "versions").glob("*/bin/python3")
        needed = {path.readlink().parents[1] for path in versions if path.is_symlink()}
        for folder in (self.code / "python").glob("[!.]*"):
            if folder not in needed:
                shutil.rmtree(folder, ignore_errors=True)

    def wanted(self) -> Record:
        """Returns the record of what shall run."""
        return cast(
            Record, {key: value for key, value in self.order.items() if key in Record.__annotations__}
        )

    def start(self, record: Record) -> None:
        """Starts a version that has not run yet. First another process imports its modules and so compiles them: an agent
        that had to do so itself would keep 4 MB more for life."""
        self.qd(record["version"], "agent", "--mesh", record["mesh"], "--self-check")
        self.keeper.install(record["unit"])
        self.keeper.restart()

    def up_within(
        self, limit_s: float, record: Record, company: bool = False, pid: int = 0
    ) -> NodeRow | None:
        """Returns the node's row once it is alive with the code on disk, in another process than `pid`, and sees other
        nodes if `company` asks for that."""
        until = time.monotonic() + limit_s
        while time.monotonic() < until:
            row = None if pid and self.entry().get("pid") == pid else self.row(record)
            if row and row["state"] in UP and row["fresh"] is not False and (row["others"] or not company):
                return row
            time.sleep(0.3)
        return None

    def self_test_failure(self, record: Record) -> str:
        """Returns why the running agent fails its self-test; empty if it passes, or is of a version that has none."""
        words = ("doctor", "--self-test", "--json", "--mesh", record["mesh"], "--via", record["name"])
        for _ in range(SELF_TEST_TRIES):
            asked = self.qd(str(self.version()), *words)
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
        trial = read(self.trial_file, Trial)
        if trial is None:
            return
        record = trial["record"]
        if trial.get("config") not in (None, self.config()):
            put(self.config_file, trial["config"])  # the version before may not know a new setting
        self.point(trial["version"])
        self.keeper.install(record["unit"])
        row, before = self.row(record), record["row"]
        if restart or not row or not before or row["state"] not in UP or row["build"] != before["build"]:
            self.keeper.kill()  # a goodbye would end its daemons
            time.sleep(0.5)
            self.keeper.restart()
            self.up_within(TRIAL_S if wait else 0, record)
        self.settled()

    def settled(self) -> None:
        self.keeper.guard(None, self.current)
        if self.trial_file.exists():
            self.trial_file.unlink()

    def configure(self) -> None:
        """Sets up what the agent needs on the host besides its code and unit."""
        if self.config() != self.wanted_config():
            put(self.config_file, self.wanted_config())
        self.offer_command()
        if not self.order["user"]:
            try:
                exempt_agent()
            except OSError as why:
                say(step=f"needrestart may restart the agent and its daemons: {why.filename}: {why.strerror}")

    def offer_command(self) -> None:
        """Lets those who log in here use `qd`. The agent runs all the same if that fails."""
        try:
            link_command(self.code, self.commands)
            if not self.order["user"]:
                make_group(self.code)
        except OSError as why:
            say(step=f"qd is not on the PATH there: {why.strerror}")

    # --- what is there

    def record(self) -> Record | None:
        return read(self.record_file, Record)

    def version(self) -> str | None:
        """Returns the version that the link `current` points to."""
        return self.current.readlink().name if self.current.is_symlink() else None

    def point(self, version: str) -> None:
        new = self.current.with_name("current.new")
        if new.is_symlink():
            new.unlink()
        new.symlink_to(Path("versions", version))
        new.replace(self.current)

    def config(self) -> str:
        """Returns the agent's config.toml."""
        try:
            return decode_text(self.config_file.read_bytes())
        except FileNotFoundError:
            return ""
        except ValueError as why:
            raise Trouble(f"{self.config_file}: {why}") from why

    def wanted_config(self) -> str:
        """Returns config.toml with the port of the host's sshd. One that an earlier login came through stays while it is
        open: sshd may have several. It also has the ordered `max_role`."""
        config = with_max_role(self.config(), self.order.get("max_role"))
        before = OWN_PORT_LINE.search(config)
        if before and is_open(int(before[1])):
            return config
        return with_ssh_port(config, self.order.get("ssh_port"))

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


class Alone:
    """Locks this host for one deployment at a time. With `mend` first ends an interrupted trial, so that the version
    before runs again."""

    def __init__(self, here: Here, mend: bool = False) -> None:
        self._here = here
        self._mend = mend
        self._lock: IO[str] | None = None

    def __enter__(self) -> None:
        if not self._here.code.is_dir():
            return
        self._lock = (self._here.code / ".lock").open("a")
        until, reported = time.monotonic() + OTHERS_S, False
        while True:
            try:
                fcntl.flock(self._lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
                break
            except OSError:
                if time.monotonic() > until:
                    raise Trouble("another deploy of this host is running; try again later") from None
                if not reported:
                    say(step="waiting for another deploy of this host")
                reported = True
                time.sleep(0.2)
        if self._mend and self._here.trial_file.exists():
            say(step="going back to the version before, as the last upgrade was interrupted")
            self._here.back()

    def __exit__(self, *_: object) -> None:
        if self._lock is not None:
            self._lock.close()


def first_lines(interpreter: Path) -> str:
    """Returns the beginning of a program for this Python. The kernel itself takes a short path without spaces only."""
    path = str(interpreter)
    if len(path) <= SHEBANG_MAX and not any(c.isspace() for c in path):
        return f"#!{path}"
    return f"#!/bin/sh\n'''exec' {shlex.quote(path)} \"$0\" \"$@\"\n' '''"


def is_open(port: int) -> bool:
    """Returns True if something listens at the port of this host's loopback address."""
    with socket.socket() as sock:
        sock.settimeout(1.0)
        return sock.connect_ex(("127.0.0.1", port)) == 0


def with_ssh_port(config: str, port: int | None) -> str:
    """Returns the text of a config.toml with this port for `qd ssh`. A port that somebody else has set there stays, and
    None changes nothing."""
    rest = OWN_PORT_LINE.sub("", config)
    if port is None or PORT_SET.search(rest):
        return config if port is None else rest
    return rest if port == SSH_PORT else f"ssh_port = {port}  # from qd deploy\n{rest}"


def with_max_role(config: str, max_role: str | None) -> str:
    """Returns the text of a config.toml with this `max_role`. None changes nothing."""
    if max_role is None:
        return config
    line = f'max_role = "{max_role}"\n'
    return MAX_ROLE_LINE.sub(line, config) if MAX_ROLE_LINE.search(config) else line + config


# --- files and commands


def write(path: Path, what: Record | Trial) -> None:
    put(path, json.dumps(what, indent=1) + "\n")


def forsake(folder: Path, top: Path) -> None:
    """Removes empty folders from `folder` upwards, within the user's own."""
    while top in folder.parents:
        try:
            folder.rmdir()
        except FileNotFoundError:
            pass
        except OSError:
            return
        folder = folder.parent


def last(text: str) -> str:
    lines = [line.strip() for line in text.splitlines() if line.strip()]
    return lines[-1].removeprefix("qd: ") if lines else ""
