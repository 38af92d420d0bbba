"""Inspects an agent's installation on a host, and runs the installed code.

This module is sent to the host with `on_host`, so it uses only the standard library and `ssh_login.SENT`.
"""

import contextlib
import fcntl
import itertools
import json
import os
from collections.abc import Sequence
from pathlib import Path
from typing import Any, TypedDict, cast

from agent.system.files.folder_owner import READ_ONLY_MARK, Account, acting_as, agent_owner_of
from tui.deploy.installer.agent_service import (
    Loop,
    Systemd,
    processes,
    read_json,
    read_text,
    run_command,
    unit_setting,
    write_atomically,
)
from tui.deploy.installer.host_config import ConfigFile
from tui.deploy.installer.host_facts import (
    LIBRARIES,
    OWNER,
    RECORD,
    Libraries,
    NodeRow,
    OperatorFiles,
    Owner,
    PythonRecord,
    Record,
    damaged_file,
    other_owner,
    shared_home_error,
    valid_record,
)
from tui.deploy.installer.host_order import InstallError, Order

UP = ("alive", "degraded", "draining")
"""Node states that count as running. Includes `draining`, because a node stays drained across a restart."""
UNLINKED_PATHS = (
    *("config", "config/backbone.key", "config/meshes", "config/meshes/**/*"),
    *("state", "state/*", "state/*/*", "state/*/*/*"),
)
"""Patterns for the keys and data that must not be links in a conversion, which follows no link and deletes it on failure."""


class RunFile(TypedDict, total=False):
    pid: int
    pub: str
    addr: str


class Installation:
    """One agent's installation on this host: its code folder, its data folder (`home`) and its service."""

    def __init__(self, order: Order) -> None:
        self.order = order
        self.code = Path(order["code"])
        self.home = Path(order["home"])
        units = order["units"]
        user = order["user"]
        self.service: Systemd | Loop = Systemd(Path(units), user) if units else Loop(self.code)
        self.current = self.code / "current"
        self.record_file = self.code / RECORD
        self.commands = Path(order["folder"], ".local/bin") if user else Path("/usr/local/bin")
        self.trial_file = self.code / "trial.json"
        self.config = ConfigFile(self.home / "config" / "config.toml", order)
        self.root_config = self.code / "root-config"
        """Root's copy of the configuration of a read-only agent, which can rewrite its own."""
        self.read_only_mark = self.code / READ_ONLY_MARK.name
        self.drained_file = self.code / "drained"

    def owner(self) -> Account | None:
        """Returns the unprivileged account of read-only agents if it owns the agent's data folder; otherwise None."""
        return agent_owner_of(self.home)

    def as_owner(self) -> contextlib.AbstractContextManager[None]:
        """Drops root's rights in a block if the agent's user owns the data folder. Use it for all access to that folder."""
        return acting_as(self.owner())

    def find(self, pattern: str) -> list[Path]:
        """Returns the paths in the agent's data folder that match a glob pattern."""
        with self.as_owner():
            return list(self.home.glob(pattern))

    def is_read_only(self) -> bool:
        """Returns True if the agent was deployed as read-only, even if its systemd drop-in was deleted later."""
        return bool(self.service.drop_in()) or self.read_only_mark.exists()

    def conversion_obstacle(self) -> str:
        """Returns why a root agent can't become read-only now; else an empty string."""
        if self.is_read_only() or self.owner() is not None:
            return ""
        if obstacle := self.unfinished_work() or self.other_process():
            return obstacle
        for path in itertools.chain.from_iterable(map(self.find, UNLINKED_PATHS)):
            with contextlib.suppress(FileNotFoundError):  # a temporary file of the running agent
                if path.is_symlink() or (path.is_file() and path.stat().st_nlink > 1):
                    return f"{path} is a symbolic or hard link; replace it with a copy or a bind mount"
        return ""

    def other_process(self) -> str:
        """Describes a process that would still write to the agent's folders after the agent stops; "" if there is none."""
        monitors = [*self.find("state/*/*/*/monitor"), *self.find("state/*/*/commands/*/monitor")]
        if any(map(_is_locked, monitors)):
            return "a command is running there, as for `qd run`; wait for it, or end it"
        for lock in self.find("state/*/*/lock"):
            node = lock.parent.name
            if node != (self.record() or {}).get("name") and _is_locked(lock):
                return f"node {node} also runs from {self.home}; stop that agent or console first"
        return ""

    def unfinished_work(self) -> str:
        """Describes pending work that the agent couldn't finish after a change of its mode or name; "" if there is none."""
        if self.find("state/*/*/unconfirmed/*/change.json"):
            return "a change there awaits `qd confirm`; confirm it, or wait for its rollback"
        for path in self.find("state/*/*/jobs/*/round.json"):
            turn = read_json(path, dict)
            if isinstance(turn, dict) and turn.get("stage") not in ("done", "failed"):
                # A job that failed on a full disk couldn't record its end.
                return f"a job is running there; wait for it, or delete {path} if `qd jobs` shows that it has ended"
        return ""

    def wanted_drop_in(self) -> str:
        """Returns the systemd drop-in that the version being deployed needs on a read-only host; else an empty string."""
        return self.order["drop_in"] if self.is_read_only() else ""

    def install_unit(self, unit: str, drop_in: str) -> None:
        """Writes the systemd unit, and its read-only drop-in if one is given. Never deletes an existing drop-in."""
        if drop_in:
            self.service.set_drop_in(drop_in)
            write_atomically(self.read_only_mark, drop_in)
        self.service.install(unit)

    def record(self) -> Record | None:
        """Returns the record of the last deployment, rebuilt from the installed unit if the file is lost or damaged."""
        return self._written_record() or self._recovered_record()

    def _written_record(self) -> Record | None:
        return valid_record(read_json(self.record_file, Record))

    def _recovered_record(self) -> Record | None:
        unit = "" if self.has_foreign_unit() else self.service.installed()
        pairs = list(itertools.pairwise(unit_setting(unit, "ExecStart")))
        flags = dict(pairs)
        if "--mesh" not in flags or "--name" not in flags:
            return None
        record: Record = {
            "mesh": flags["--mesh"],
            "name": flags["--name"],
            "kind": flags.get("--kind", ""),
            "tags": dict(value.partition("=")[::2] for flag, value in pairs if flag == "--tag"),
            "version": self.version() or "",
            "unit": unit,
            "python": self._python_record(),
        }
        return {**record, "row": self.row(record)}

    def _python_record(self) -> PythonRecord:
        """Describes the current version's Python interpreter. Returns an empty dict if the interpreter doesn't run."""
        link = self.current / "bin" / "python3"
        number = run_command([str(link), "-V"]).stdout.removeprefix("Python ").strip()
        if not number or not link.is_symlink():
            return {}
        interpreter = link.readlink()
        return {"path": str(interpreter), "number": number, "bundled": self.code in interpreter.parents}

    def damaged(self) -> str:
        """Returns the name of the first missing or corrupt installed file; else an empty string."""
        if self.version() is None:
            return ""
        if damaged := damaged_file(self.current):
            return damaged
        return "" if self._written_record() else RECORD

    def libraries(self) -> tuple[str, Path]:
        """Returns the hash of the current version's libraries, and their folder. The hash is empty if it isn't known."""
        for file in self.current.glob(f"lib/*/site-packages/{LIBRARIES}"):
            found = read_json(file, Libraries)
            if isinstance(found, dict):
                return found.get("digest", ""), file.parent
        return "", self.current

    def is_blank(self) -> bool:
        """Returns True if the agent has neither keys nor data of any mesh, as after its data folder was deleted."""
        return not self.find("config/meshes/*") and not self.find("state/*/*/chains.db")

    def version(self) -> str | None:
        """Returns the version that the link `current` points to."""
        return self.current.readlink().name if self.current.is_symlink() else None

    def has_run(self) -> bool:
        """Returns True if a version has started successfully on this host, so that an upgrade can roll back."""
        return self.version() is not None and bool((self.record() or {}).get("row"))

    def switch_to(self, version: str) -> None:
        """Atomically points the symlink `current` to a version."""
        new = self.current.with_name("current.new")
        if new.is_symlink():
            new.unlink()
        new.symlink_to(Path("versions", version))
        new.replace(self.current)

    def meshes(self) -> list[str]:
        return sorted(path.parent.name for path in self.find("config/meshes/*/mesh.key"))

    def operator_files(self, mesh: str) -> OperatorFiles:
        config = self.home / "config"
        with self.as_owner():
            return {
                "authorized": read_text(config / "authorized_operators"),
                "own_key": read_text(config / "operator_ed25519.pub"),
                "genesis": read_text(config / "meshes" / mesh / "genesis_operators"),
                "access": read_text(config / "meshes" / mesh / "access.json"),
            }

    def mesh_key_file(self, mesh: str) -> Path:
        return self.home / "config" / "meshes" / mesh / "mesh.key"

    def node_key(self, record: Record) -> str:
        """Returns the public key of the deployed node in OpenSSH format; an empty string if the key is lost."""
        key_file = self.home / "state" / record["mesh"] / record["name"] / "identity_ed25519"
        with self.as_owner():
            return read_text(key_file.with_suffix(".pub")) if read_text(key_file) else ""

    def copy_marks(self) -> list[Path]:
        """Returns the marker files that keep the agent from rejoining a mesh that refused its key as a duplicate."""
        return self.find("state/*/*/refused-copy")

    def has_foreign_unit(self) -> bool:
        """Returns True if the agent's unit file exists, but wasn't written by `qd deploy`."""
        if not self.service.unit.exists() or self.record_file.exists():
            return False
        if self.current.is_symlink():
            return self.current.readlink().parent.name != "versions"
        # A unit that starts our missing program is ours: the record was deleted along with the code.
        program = str(self.current / "bin" / "qd-agent")
        return self.current.exists() or program not in unit_setting(self.service.installed(), "ExecStart")

    def claim(self) -> None:
        """Records this host as the owner of a per-user installation, as other hosts may share the home folder."""
        host = this_host()
        if self.order["user"]:
            self.service.restrict_to_host((host["machine_id"], host["hostname"]))
            if read_json(self.code / OWNER, Owner) != host:
                write_atomically(self.code / OWNER, json.dumps(host) + "\n")

    def check_home_owner(self) -> None:
        """Raises InstallError if the installation may belong to another host that shares the user's home folder."""
        owner = read_json(self.code / OWNER, Owner)
        host = this_host()
        if not self.order["user"] or owner == host:
            return
        # An equal machine id proves nothing, because clones of one image often share the id.
        other_host = other_owner(owner, {**host, "machine_id": ""})
        if other_host:
            raise InstallError(shared_home_error(other_host, self.code))
        # The owner file has this host's name, or is missing. The agent then
        # belongs to another host if its lock is held, but by no local process.
        for lock in self.home.glob("state/*/*/lock"):
            # Checked before and after, because a local agent may stop or start in between.
            if not _is_open_here(lock) and _is_locked(lock) and not _is_open_here(lock):
                raise InstallError(
                    f"this home folder belongs to another host, where node {lock.parent.name} runs from {self.code}; "
                    "log in as root for a system service"
                )

    def run_file(self) -> RunFile:
        """Returns the pid, public key and address that the running agent has published; empty if no agent runs."""
        for path in self.find("run/*.json"):
            with self.as_owner():
                found = read_json(path, RunFile)
            if isinstance(found, dict) and Path(f"/proc/{found.get('pid')}").exists():
                return found
        return {}

    def last_logged_error(self) -> str:
        """Returns the last error in the agent's log as a message suffix (`: TEXT`); else an empty string."""
        for line in reversed(self.service.last_lines()):
            if line.startswith("qd: ") or "Error: " in line:
                return f": {line.strip().removeprefix('qd: ')}"
        return ""

    def row(self, record: Record) -> NodeRow | None:
        """Queries the local agent for its own node status. Returns None if the agent doesn't respond."""
        version = self.version()
        # Without a local agent, `qd` would try other hosts, which would report the login with its key.
        if version is None or not self.run_file():
            return None
        result = self.qd(version, "nodes", "--json", "--mesh", record["mesh"], "--via", record["name"])
        try:
            rows = json.loads(result.stdout)
            row = next(row for row in rows if row["name"] == record["name"] and row["source"] == "self")
        except (ValueError, StopIteration, TypeError, KeyError):
            return None
        others = sum(other["id"] != row["id"] and other["state"] in UP for other in rows)
        keys = ("id", "state", "addr", "build", "fresh", "tags", "max_role", "read_only")
        summary = {key: row.get(key) for key in keys}
        entry = self.run_file()
        summary |= {"others": others, "pub": entry.get("pub"), "local": entry.get("addr")}
        return cast(NodeRow, summary)

    def qd(self, version: str | None, *argv: str, flags: Sequence[str] = (), **options: Any) -> Any:
        """Runs the `qd` of an installed version against the agent's data folder. None selects the current version."""
        return self.python(version, "tui.cli", *argv, "--home", str(self.home), flags=flags, **options)

    def python(
        self,
        version: str | None,
        module: str,
        *argv: str,
        flags: Sequence[str] = ("-B",),
        as_root: bool = False,
        **options: Any,
    ) -> Any:
        """Runs `python -m module` in an installed version. The default `flags` prevent writing bytecode files.

        The module runs as the owner of the home, unless `as_root` is set.
        """
        env = {key: value for key, value in os.environ.items() if not key.startswith(("QD_", "PYTHON"))}
        owner = None if as_root else self.owner()
        if owner is not None:
            # The process gets neither root's variables nor root's terminal.
            env = {"HOME": str(self.home), "PATH": os.defpath}
            options.update(user=owner.uid, group=owner.gid, extra_groups=[], cwd="/", start_new_session=True)
        interpreter = self._interpreter(version)
        return run_command([interpreter, *flags, "-P", "-m", module, *argv], env=env, **options)

    def _interpreter(self, version: str | None) -> str:
        """Returns the path of the Python interpreter for the Quarterdeck `version`; None means the current version.

        Falls back to the interpreter of the version being deployed, and then to `python3` on the PATH.
        """
        for candidate in (version, self.order.get("version", version)):
            if candidate in (None, self.version()):
                folder = self.current  # The previous release finds its bytecode only under this path.
            else:
                folder = self.code / "versions" / str(candidate)
            interpreter = folder / "bin" / "python3"
            if interpreter.exists():
                return str(interpreter)
        return "python3"


def this_host() -> Owner:
    machine_id = ""
    with contextlib.suppress(OSError, ValueError):
        machine_id = Path("/etc/machine-id").read_text(encoding="ascii").strip()
    return {"machine_id": machine_id, "hostname": os.uname().nodename}


def _is_locked(path: Path) -> bool:
    """Returns True if any process holds the file's lock, including processes on other NFS clients."""
    try:
        with path.open("rb") as file:
            fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except OSError as error:
        return isinstance(error, BlockingIOError)
    return False


def _is_open_here(path: Path) -> bool:
    """Returns True if a process of this user on this host has the file open."""
    target = path.resolve()
    for pid, _ in processes():
        with contextlib.suppress(OSError):
            for link in Path(f"/proc/{pid}/fd").iterdir():
                with contextlib.suppress(OSError):
                    if link.readlink() == target:
                        return True
    return False
