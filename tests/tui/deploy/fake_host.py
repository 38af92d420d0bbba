"""A host for the installer of `qd deploy`: a temporary root folder, a simulated systemd and agent, and a virtual clock.

The real installer runs in this process. During an order it can't start a program, send a signal, or rename or delete a file
outside the root folder.
"""

import base64
import contextlib
import io
import itertools
import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import tomllib
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import cache, partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from agent.mesh.admission import bootstrap
from agent.system.files.folder_owner import Account
from agent.system.home import Home
from agent.system.install.systemd_unit import UnitPaths, unit_text
from discovery.errors import QuarterdeckError
from discovery.identity import Identity, id_text
from tui.deploy import join_host, key_check
from tui.deploy.bundle.archives import write_packages
from tui.deploy.installer import (
    agent_service,
    host_command,
    host_facts,
    installation,
    mode_switch,
    needrestart,
    on_host,
    version_files,
    version_trial,
)
from tui.deploy.installer.host_order import MARK

OLD = "0.8.0-aaaa"
NEW = "0.9.0-bbbb"
RELOAD = "systemctl daemon-reload"
ENABLE = "systemctl enable quarterdeck.service"
RESTART = "systemctl --no-block restart quarterdeck.service"
KILL = "systemctl kill --kill-who=main --signal=SIGKILL quarterdeck.service"
STOP = "systemctl disable --now quarterdeck.service"
JOURNAL = "journalctl -u quarterdeck.service -o cat -n 40 --no-pager"


class PowerLoss(BaseException):
    """Ends an order without running the installer's error handling."""


class OrderFailed(Exception):
    """The installer's answer `failed`."""


@dataclass(frozen=True)
class Agent:
    """The running agent, with the version and the settings that it has read at its start."""

    pid: int
    version: str
    arguments: list[str]
    config: dict[str, Any]

    def option(self, flag: str) -> str:
        return self.arguments[self.arguments.index(flag) + 1]


def archive(with_libraries: bool = True) -> bytes:
    """Returns the payload of a tiny version."""
    return own_archive() + library_archive() if with_libraries else own_archive()


@cache
def own_archive() -> bytes:
    return packed({"own.py": "own", "tui/__pycache__/own.pyc": "bytecode"})


@cache
def library_archive() -> bytes:
    listing = json.dumps({"digest": "libs", "files": ["dep/lib.py"]})
    return packed({"dep/lib.py": "library", "libraries.json": listing})


def packed(files: dict[str, str]) -> bytes:
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder, "packages.zst")
        write_packages(path, ((name, text.encode()) for name, text in files.items()), keep=1)
        return path.read_bytes()


def write(path: Path, text: str = "") -> Path:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)
    return path


class FakeHost:
    """One host. `service` is `system`, `user`, or `loop` for a user without systemd."""

    def __init__(self, root: Path, name: str = "web-1", service: str = "system") -> None:
        self.root = root
        self.name = name
        self.id = f"id-{name}"
        """The node's id. It follows from the node key once the host has joined with real keys."""
        self.pub = name.encode().ljust(32)
        self.address = f"192.0.2.{name[-1]}"
        self.service = service
        self.is_user = service != "system"
        self.folder = root / "home/ops"
        self.code = self.folder / ".local/share/quarterdeck" if self.is_user else root / "opt/quarterdeck"
        self.home = self.code / "home" if self.is_user else root / "var/lib/quarterdeck"
        self.units = self.folder / ".config/systemd/user" if self.is_user else root / "etc/systemd/system"
        self.unit = self.units / "quarterdeck.service"
        self.config = self.home / "config/config.toml"
        self.key_file = self.home / "config/meshes/lab/mesh.key"
        self.python = write(root / "usr/bin/python3")

        self.commands: list[str] = []
        """The commands in their order, without `restorecon`, the polling with `qd nodes` and queries about a Python."""
        self.labelled: list[Path] = []
        """The files whose SELinux label `restorecon` has reset."""
        self.steps: list[str] = []
        self.python_flags: dict[str, list[str]] = {}
        self.process_calls: list[object] = []
        """The calls with which the last order has set up its own process."""
        self.run_times_s: dict[str, float] = {}
        self.failures: dict[str, str | BaseException] = {}
        """Commands that contain a key fail with this stderr or exception. A key like `mkdir NAME` is a file operation."""
        self.exit_status = 1
        """The exit status of a command that fails."""
        self.crashing: set[str] = set()
        """Versions whose agent exits at its start."""
        self.failing_self_test: set[str] = set()
        self.row_changes: dict[str, dict[str, Any]] = {}
        """Fields that the agent of a version reports differently."""
        self.has_peers: Callable[[Agent], bool] = lambda agent: True
        self.on_sleep: Callable[[], object] = lambda: None
        self.agent_account: Account | None = None
        self.groups: set[str] = set()
        self.tags: dict[str, str] = {}
        self.free_bytes = 2**30
        self.mount_flags = 0
        self.now_s = 0.0
        self.agent: Any = None
        self.loaded_key = ""
        """The mesh key that the agent has read at its start."""
        self._loaded_unit = ""
        self._pids = itertools.count(100)

    # --- orders

    def execute(self, order: dict[str, Any], payload: bytes = b"") -> Any:
        """Gives the installer an order on its stdin, and returns the result on its stdout."""
        stdin = io.BytesIO(json.dumps(order).encode() + b"\n" + payload)
        stdout = io.StringIO()
        self.process_calls = []
        with self._sandbox() as patch:
            patch.setattr(sys, "stdin", SimpleNamespace(buffer=stdin))
            patch.setattr(sys, "stdout", stdout)
            on_host.main()
        *steps, result = (json.loads(line.removeprefix(MARK)) for line in stdout.getvalue().splitlines())
        self.steps += [step["step"] for step in steps]
        if "failed" in result:
            raise OrderFailed(result["failed"])
        return result["done"]

    def order(self, do: str, payload: bytes = b"", **fields: Any) -> Any:
        place = {
            "code": str(self.code),
            "home": str(self.home),
            "folder": str(self.folder),
            "units": "" if self.service == "loop" else str(self.units),
            "user": self.is_user,
            "python": {"path": str(self.python), "version": [3, 15]},
        }
        return self.execute({"do": do, **place, **fields}, payload)

    def put(self, version: str, payload: bytes | None = None, **fields: Any) -> None:
        self.order("put", payload or archive(), version=version, programs={"qd": "tui.cli"}, **fields)

    def join(self, keys: bytes = b"secret\n", **fields: Any) -> None:
        self.order("join", keys, version=OLD, mesh="lab", **fields)

    def run(self, version: str, kind: str = "compute", **fields: Any) -> Any:
        place = UnitPaths(str(self.code), str(self.home), self.is_user)
        unit = unit_text(["--mesh", "lab", "--kind", kind, "--name", self.name], place)
        return self.order("run", version=version, mesh="lab", name=self.name, kind=kind, unit=unit, **fields)

    def deploy(self, **fields: Any) -> FakeHost:
        """Installs and starts OLD, and clears the recordings."""
        self.put(OLD)
        self.join()
        self.run(OLD, **fields)
        self.clear()
        return self

    def clear(self) -> None:
        self.commands.clear()
        self.steps.clear()
        self.now_s = 0.0

    # --- state

    @property
    def current(self) -> str:
        return (self.code / "current").readlink().name

    @property
    def versions(self) -> list[str]:
        return sorted(path.name for path in (self.code / "versions").iterdir())

    @property
    def record(self) -> Any:
        return json.loads((self.code / "deployed.json").read_text())

    def files(self) -> list[str]:
        """Returns all files and links, relative to the root folder."""
        found = (path for path in self.root.rglob("*") if path.is_symlink() or path.is_file())
        return sorted(str(path.relative_to(self.root)) for path in found)

    def path(self, *parts: str | Path) -> Path:
        """Replaces `Path` in the installer: absolute paths lead into the root folder."""
        path = Path(*parts)
        if not path.is_absolute() or str(path).startswith(str(self.root)):
            return path
        return self.root / str(path).lstrip("/")

    def upload_python(self, name: str) -> None:
        self.python = write(self.code / "python" / name / "bin/python3")

    def row(self) -> dict[str, Any]:
        """Returns the running agent's own row of `qd nodes`."""
        return {
            "id": self.id,
            "name": self.agent.option("--name"),
            "kind": self.agent.option("--kind"),
            "source": "self",
            "state": "alive",
            "addr": f"{self.address}:7420",
            "build": self.agent.version,
            "fresh": self.agent.version == self.current,
            "tags": self.tags,
            "max_role": self.agent.config.get("max_role"),
            "read_only": "--read-only" in self.agent.arguments,
            **self.row_changes.get(self.agent.version, {}),
        }

    # --- processes

    def add_process(self, *argv: str, pid: int = 0) -> int:
        pid = pid or next(self._pids)
        write(self.root / f"proc/{pid}/cmdline", "\0".join(argv))
        return pid

    def stop_agent(self) -> None:
        """Ends the agent. Its run file stays, as after a crash."""
        if self.agent is not None:
            shutil.rmtree(self.root / f"proc/{self.agent.pid}")
        self.agent = None

    def _start_agent(self, arguments: list[str], pid: int = 0) -> None:
        self.stop_agent()
        if self.current in self.crashing or not arguments:
            return
        pid = self.add_process("python3", *arguments, pid=pid)
        config = tomllib.loads(self.config.read_text()) if self.config.exists() else {}
        self.agent = Agent(pid, self.current, arguments, config)
        self.loaded_key = agent_service.read_text(self.key_file)
        self.tags |= dict(tag.split("=") for flag, tag in itertools.pairwise(arguments) if flag == "--tag")
        self._adopt_joined_key()
        pub = base64.b64encode(b"ssh-ed25519" + self.pub).decode()
        write(self.home / "run/agent.json", json.dumps({"pid": pid, "pub": pub, "addr": "127.0.0.1:7420"}))

    def _adopt_joined_key(self) -> None:
        joined_file = self.key_file.with_name("joined_ed25519")
        if joined_file.exists():
            self.set_node_key(Identity.from_openssh(joined_file.read_bytes()))
            joined_file.unlink()

    def set_node_key(self, key: Identity) -> None:
        key_file = self.home / "state/lab" / self.agent.option("--name") / "identity_ed25519"
        write(key_file, key.to_openssh().decode()).chmod(0o600)
        write(key_file.with_suffix(".pub"), key.pub_openssh())
        self.id = id_text(key.id)
        self.pub = key.pub

    def _start_loop(self, argv: list[str], start_new_session: bool = False, **_: Any) -> None:
        assert argv == ["/bin/sh", str(self.code / "keep")] and start_new_session
        self.commands.append("start loop")
        self.add_process(*argv)
        self._start_agent(Path(argv[1]).read_text().partition("until ")[2].partition(";")[0].split())

    def _kill(self, pid: int, number: int) -> None:
        is_agent = self.agent is not None and pid == self.agent.pid
        self.commands.append(f"{signal.Signals(number).name} {'agent' if is_agent else 'loop'}")
        if not is_agent:
            shutil.rmtree(self.root / f"proc/{pid}")
        elif self.commands[-1] not in self.failures:
            self.stop_agent()

    def _sleep(self, seconds: float) -> None:
        self.now_s += max(seconds, 2.5)  # long ticks keep the polling cheap
        if self.now_s > 1000:
            pytest.fail("the installer waits without a timeout")
        self.on_sleep()

    # --- commands

    def _run(self, argv: list[str], input: bytes, timeout: float, **options: Any) -> Any:
        line = " ".join(argv)
        if "-m" in argv:
            assert not any(name.startswith(("QD_", "PYTHON")) for name in options.get("env", ()))
            version = Path(argv[0]).parents[1].name
            start = argv.index("-m")
            line = f"{self.current if version == 'current' else version}: {' '.join(argv[start + 1 :])}"
            if "tui.cli" in argv:
                assert argv[-2:] == ["--home", str(self.home)]
                line = line.replace("tui.cli", "qd").partition(" --home")[0]
            self.python_flags[line] = argv[1:start]
        if not {"nodes", "-c", "-V", "restorecon"} & set(argv):
            self.commands.append(line)
        if self.run_times_s.get(line, 0) > timeout:
            raise subprocess.TimeoutExpired(argv, timeout)
        for text, failure in self.failures.items():
            if text in line and isinstance(failure, str):
                return subprocess.CompletedProcess(argv, self.exit_status, b"", failure.encode())
            if text in line:
                raise failure
        try:
            return subprocess.CompletedProcess(argv, 0, self._simulate(argv, input).encode(), b"")
        except QuarterdeckError as error:
            return subprocess.CompletedProcess(argv, 1, b"", str(error).encode())

    def _simulate(self, argv: list[str], stdin: bytes) -> str:
        """Applies the effect of a command, and returns its output."""
        if "nodes" in argv:
            peer = {"id": "peer", "name": "peer", "state": "alive" if self.has_peers(self.agent) else "dead"}
            namesake = {"id": "former", "name": self.name, "source": "gossip", "state": "dead"}
            return json.dumps([peer, namesake, self.row()])
        if "doctor" in argv:
            ok = self.agent.version not in self.failing_self_test
            return json.dumps({"checks": [{"ok": ok, "reason": "no pty", "text": "a long text"}]})
        if argv[:2] == ["restorecon", "-R"]:
            self.labelled += Path(argv[2]).rglob("*")
            return ""
        if "journalctl" in argv:
            return "OSError: earlier\nqd: bad start\nStopped.\n" if self.crashing else ""
        if "tui.deploy.key_check" in argv:
            return json.dumps(self._damaged_keys())
        if "tui.deploy.bind_check" in argv:
            return "no address there" if argv[-1] == "missing0" else ""
        if "-V" in argv:
            return "Python 3.15.1\n"
        if "tui.deploy.reclaim_home" in argv:
            return "[]"
        if "tui.deploy.join_host" in argv:
            return self._join_step(argv[-4:], stdin)
        self._apply(argv)
        return ""

    def _apply(self, argv: list[str]) -> None:
        if "daemon-reload" in argv:
            self._loaded_unit = self.unit.read_text() if self.unit.exists() else ""
            self._loaded_unit += agent_service.read_text(self.units / agent_service.READ_ONLY_DROP_IN)
        elif "restart" in argv:
            self._start_agent(agent_service.unit_setting(self._loaded_unit, "ExecStart"))
        elif "update" in argv:
            self._start_agent(self.agent.arguments, self.agent.pid)
        elif {"kill", "stop", "--now"} & set(argv):
            self.stop_agent()
        elif argv[0] in ("groupadd", "addgroup"):
            self.groups.add(argv[-1])

    def _join_step(self, arguments: list[str], stdin: bytes) -> str:
        """Joins with real keys. Tests of the installer alone send a placeholder, which becomes the key file."""
        if not stdin.startswith(b"{"):
            write(self.key_file, stdin.decode())
            return ""
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(bootstrap, "key_comment", lambda: f"root@{self.name}")
            patch.setattr(os, "getuid", os.geteuid)
            return join_host.run_step(stdin, *arguments)

    def _damaged_keys(self) -> list[str]:
        home = Home.open(self.home)
        has_placeholder = not home.client_key_file.exists()
        if has_placeholder:
            return [] if agent_service.read_text(self.key_file) else [str(self.key_file)]
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(os, "getuid", os.geteuid)
            return key_check.damaged_keys(home, "lab")

    # --- isolation

    @contextlib.contextmanager
    def _sandbox(self) -> Iterator[pytest.MonkeyPatch]:
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(subprocess, "run", self._run)
            patch.setattr(subprocess, "Popen", self._start_loop)
            patch.setattr(os, "kill", self._kill)
            patch.setattr(os, "environ", {"PATH": str(self.root), "QD_MESH": "other", "PYTHONPATH": "other"})
            patch.setattr(os, "getuid", lambda: 1000 if self.is_user else 0)
            patch.setattr(os, "uname", lambda: SimpleNamespace(nodename=self.name))
            patch.setattr(os, "umask", lambda mask: self.process_calls.append(f"umask {mask:03o}"))
            group = SimpleNamespace(gr_gid=990)
            patch.setattr(host_command.grp, "getgrnam", lambda name: dict.fromkeys(self.groups, group)[name])
            patch.setattr(mode_switch, "make_user", lambda *_: Account(os.geteuid(), os.getegid()))
            patch.setattr(mode_switch, "agent_account", lambda: self.agent_account)
            clock = SimpleNamespace(monotonic=lambda: self.now_s, sleep=self._sleep)
            for module in (agent_service, on_host, version_trial):
                patch.setattr(module, "time", clock)
            self._redirect_files(patch)
            self._inline_fork(patch)
            yield patch

    def _redirect_files(self, patch: pytest.MonkeyPatch) -> None:
        for module in (agent_service, host_facts, installation, on_host, version_files):
            patch.setattr(module, "Path", self.path)
        for module, name in (
            (on_host, "CRON_FOLDER"),
            (host_command, "SOCKETS"),
            (host_command, "HEARTBEATS"),
            (mode_switch, "HEARTBEATS"),
        ):
            patch.setattr(module, name, self.path(getattr(module, name)))
        for name in ("exempt_agent", "remove_exemption"):
            patch.setattr(on_host, name, partial(getattr(needrestart, name), self.path(needrestart.FILE)))
        patch.setattr(host_command, "SYSTEM_PATH", f"{self.root}/usr/bin")
        patch.setattr(os, "sync", lambda: self.process_calls.append("sync"))
        patch.setattr(os, "fsync", lambda descriptor: None)
        patch.setattr(os, "statvfs", lambda path: SimpleNamespace(f_flag=self.mount_flags))
        patch.setattr(shutil, "disk_usage", lambda path: SimpleNamespace(free=self.free_bytes))
        patch.setattr(shutil, "rmtree", partial(self._inside_root, shutil.rmtree))
        for name in ("mkdir", "rmdir", "unlink", "rename", "replace", "chmod"):
            patch.setattr(os, name, partial(self._inside_root, getattr(os, name)))

    def _inside_root(self, function: Callable[..., Any], path: Any, *arguments: Any, **options: Any) -> Any:
        is_in_open_folder = any(options.get(name) is not None for name in ("dir_fd", "src_dir_fd"))
        if not is_in_open_folder and not str(path).startswith(str(self.root)):
            pytest.fail(f"{function.__name__} outside the fake host: {path}")
        failure = self.failures.get(f"{function.__name__} {str(path).rpartition('/')[2]}")
        if isinstance(failure, BaseException):
            raise failure
        return function(path, *arguments, **options)

    def _inline_fork(self, patch: pytest.MonkeyPatch) -> None:
        """Runs the child's branch of a fork in this process, and then the parent's."""
        pipe = bytearray()
        inline = {
            "pipe": lambda: (-1, -2),
            "fork": lambda: 0,
            "setsid": lambda: self.process_calls.append("setsid"),
            "close": lambda descriptor: None,
            "write": lambda descriptor, data: pipe.extend(data),
            "_exit": lambda status: self.process_calls.append("exit"),
            "fdopen": lambda descriptor, mode: io.BytesIO(pipe),
            "waitpid": lambda pid, options: None,
        }
        patch.setattr(on_host, "os", SimpleNamespace(**(vars(os) | inline)))
        patch.setattr(signal, "signal", lambda number, handler: self.process_calls.append((number, handler)))
