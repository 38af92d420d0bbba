"""Runs `qd` and `qd-agent` as forks of one process that has loaded all their modules.

The tests run some thousand commands. To load a command takes three times as long as to run it, and to load an agent
takes twice as long as to start it. So one process loads both once and forks for each call, with the caller's
arguments, environment, folder and outputs. A second process does the same for the latest release. Tests of the start
itself (import time, another interpreter, a preloaded library, changed code) run the real programs.
"""

import atexit
import contextlib
import ctypes
import functools
import gc
import importlib
import os
import pkgutil
import socket
import subprocess
import sys
import tempfile
from collections.abc import Mapping, Sequence
from importlib.util import resolve_name
from pathlib import Path

import msgspec

from tests.fleet import loop_writes
from tests.fleet.fork_server import ForkedProcess, ForkServer, serve

ROOT = Path(__file__).resolve().parents[2]
RELEASES = ROOT / "build" / "releases"
"""The folder with the code of released versions, which no test changes."""
PROGRAMS = [str(Path(sys.executable).with_name(name)) for name in ("qd", "qd-agent")]
AS_MODULE = [sys.executable, "-P", "-m"]
MODULES = {"tui.cli": "qd", "agent.cli": "qd-agent"}
"""The programs by the module that can follow AS_MODULE. That form runs the code on PYTHONPATH."""
IN_NAMESPACE = ["ip", "netns", "exec"]
"""The first words of a command line that runs on a simulated host. The host's namespace follows."""
LAZY_PACKAGES = (
    "agent.checks",
    "agent.host.changes",
    "agent.jobs",
    "agent.programs.supervisor",
    "agent.spec",
    "agent.views",
    "tui.client",
    "tui.keys",
    "tui.model",
    "tui.ops",
)
LAZY_MODULES = {
    "agent.alerts.wiring.alert_loop",
    "agent.cli",
    "agent.exec.remote_command",
    "concurrent.futures.thread",
    "discovery.backbone.jetstream",
    "encodings.ascii",
    "encodings.idna",
    "tui.cli.guesses",
    "tui.cli.text_table",
    "tui.cli.unprintable",
    "tui.deploy.mesh.membership",
}
"""Modules that the programs import only when they need them."""
START_VARIABLES = ("LD_", "PYTHON", "LC_", "LANG", "FAKETIME")
"""Prefixes of variables that have an effect only when a process starts. A fork can't apply them."""
RELEASE_VARIABLES = {"PYTHONPATH", "PYTHONWARNINGS", "PYTHONDONTWRITEBYTECODE"}
"""Those that `releases.environment` changes, and that a fork can do without."""

_statuses: list[int] = []
"""In a fork, the exit status of its program, once that has returned."""


def _program_of(argv: Sequence[str]) -> tuple[str, list[str]]:
    """Returns the name and the arguments of the program in a command line. The name is empty unless it is one of ours."""
    if argv[:3] == AS_MODULE:
        return MODULES.get(argv[3], ""), list(argv[4:])
    return Path(argv[0]).name if argv[0] in PROGRAMS else "", list(argv[1:])


def _code_to_fork(argv: Sequence[str], env: Mapping[str, str]) -> Path | None:
    """Returns the folder of the code whose fork can replace a command. None unless the command is `qd` or `qd-agent`, on
    this machine or on a simulated host, and `env` changes nothing about the start of Python."""
    program, words = _program_of(argv[4:] if argv[:3] == IN_NAMESPACE else argv)
    if not program or words[:1] in (["agent"], ["console"]):
        return None
    variables = (key for key in {*env, *os.environ} if key.startswith(START_VARIABLES))
    changed = {key for key in variables if env.get(key) != os.environ.get(key)}
    if argv[:3] != AS_MODULE:
        return None if changed else ROOT
    code = Path(env.get("PYTHONPATH", ROOT))
    is_unchanged_code = code == ROOT or code.parent == RELEASES
    return code if is_unchanged_code and changed <= RELEASE_VARIABLES else None


def can_fork(argv: Sequence[str], env: Mapping[str, str]) -> bool:
    return _code_to_fork(argv, env) is not None


def start(argv: Sequence[str], env: Mapping[str, str], out: int, err: int, stdin: str = "") -> ForkedProcess:
    """Starts the command as a fork."""
    with tempfile.TemporaryFile("w+") if stdin else Path(os.devnull).open("w+") as given:
        given.write(stdin)
        given.seek(0)
        server = _fork_server(_code_to_fork(argv, env))
        return server.start(argv, env, stdin=given.fileno(), stdout=out, stderr=err)


def run(
    argv: list[str], env: Mapping[str, str], timeout_s: float, stdin: str = ""
) -> subprocess.CompletedProcess[str]:
    """Runs a command like `subprocess.run`, with its output captured as text. Uses a fork if it can."""
    if not can_fork(argv, env):
        given = {"input": stdin} if stdin else {"stdin": subprocess.DEVNULL}
        return subprocess.run(argv, capture_output=True, text=True, timeout=timeout_s, env=env, **given)
    with tempfile.TemporaryFile() as out, tempfile.TemporaryFile() as err:
        process = start(argv, env, out.fileno(), err.fileno(), stdin)
        try:
            status = process.wait(timeout_s)
        except subprocess.TimeoutExpired:
            process.kill()
            process.wait()
            raise
        out.seek(0)
        err.seek(0)
        return subprocess.CompletedProcess(argv, status, out.read().decode(), err.read().decode())


@functools.cache
def _fork_server(code: Path) -> ForkServer:
    """Returns the process that forks the programs of that code, one for each process of tests."""
    env = {**os.environ, "PYTHONPATH": os.pathsep.join(dict.fromkeys((str(code), str(ROOT))))}
    if "PRELOADED_COVERAGE_CONFIG" in env:  # see tests/conftest.py
        env["COVERAGE_PROCESS_CONFIG"] = env["PRELOADED_COVERAGE_CONFIG"]
    return ForkServer([*AS_MODULE, "tests.fleet.preloaded"], env, folder=ROOT)


def _run_program(argv: list[str]) -> object:
    import agent.cli
    from tui.cli import main

    if argv[:3] == IN_NAMESPACE:
        _enter_namespace(argv[3])
        argv = argv[4:]
    program, words = _program_of(argv)
    if program == "qd-agent":
        loop_writes.install()
    if argv[:3] == AS_MODULE:
        sys.argv, sys.orig_argv = [argv[3], *words], argv
    else:
        sys.argv, sys.orig_argv = argv, [sys.executable, *argv]
    try:
        status: object = {"qd": main, "qd-agent": agent.cli.main}[program]()
    except SystemExit as end:
        status = end.code
    if isinstance(status, int):
        _statuses.append(status)
    return status


def _exit_without_teardown() -> None:
    """Ends a fork once its threads and exit handlers have run. To free the modules Python would write to every page that
    the fork shares, which takes longer than most commands."""
    if _statuses:
        with contextlib.suppress(OSError, ValueError):  # Python's own exit reports these
            sys.stdout.flush()
            sys.stderr.flush()
            os._exit(_statuses[0])


def _enter_namespace(namespace: str) -> None:
    """Moves this process into a network namespace, like `ip netns exec`."""
    libc = ctypes.CDLL(None, use_errno=True)
    with Path("/run/netns", namespace).open() as network:
        if libc.setns(network.fileno(), 0) != 0:
            raise OSError(ctypes.get_errno(), "setns")


def _load_modules() -> None:
    """Loads all modules. An agent under test is never degraded because its event loop is late: on a busy machine that comes
    and goes."""
    import agent.node.node  # noqa: F401
    from agent.programs import engine
    from agent.system.install import build_id
    from discovery.identity import Identity
    from tui.cli import program

    commands = {
        resolve_name(place.partition(":")[0], "tui.cli.commands") for place, _ in program.COMMANDS.values()
    }
    lazy = LAZY_MODULES | {
        found.name
        for package in LAZY_PACKAGES
        for found in pkgutil.walk_packages(importlib.import_module(package).__path__, f"{package}.")
    }
    for module in sorted(
        (commands | lazy) - {"tui.cli.commands.interactive.console", "tui.cli.commands.interactive.demo"}
    ):
        importlib.import_module(module)
    Identity.generate()  # OpenSSL sets itself up at its first use. Each fork seeds its random numbers again.
    build_id.running_build()
    engine.EngineConfig = functools.partial(engine.EngineConfig, late_tick_ms=600_000)


def _prepare_decoders(base: type = msgspec.Struct) -> None:
    """Has msgspec evaluate and cache the annotations of all structs, which each fork would otherwise repeat."""
    for struct in base.__subclasses__():
        with contextlib.suppress(Exception):  # some structs are never decoded; a fork reports real errors
            msgspec.msgpack.Decoder(struct)
        _prepare_decoders(struct)


def _ignore_changes_of_this_machine() -> None:
    """Has agents track only the files in their test's home. Each fleet would otherwise scan /etc, and record and
    replicate a month of this machine's package log."""
    from agent.host.changes import host_watch

    host_watch.PACKAGE_LOGS = {}
    host_watch.HostWatch = functools.partial(host_watch.HostWatch, folders=(host_watch.USER_UNITS,))


def _assume_unchanged_code() -> None:
    """Spares each agent two scans of the source files and a copy of its modules, which took a third of its processor time.
    A test that changes the code works on a copy, and so runs the real programs."""
    from agent.system.install import build_id, late_imports

    stamp = build_id._SourceFiles().stamp()
    build_id._SourceFiles.stamp = lambda files: stamp
    late_imports._copy_unloaded_modules = lambda folder: None
    late_imports._search_first_in = lambda folder: None


def _ignore_kernel_log_of_this_machine() -> None:
    """Gives agents an empty kernel log. Parsing the real one takes a sixth of a short-lived agent's processor time."""
    from agent.node import workload

    workload.KernelLog = functools.partial(workload.KernelLog, Path(os.devnull))


if __name__ == "__main__":
    atexit.register(_exit_without_teardown)  # the first one runs last
    gc.disable()  # nothing that the imports make is garbage
    _load_modules()
    _prepare_decoders()
    _ignore_changes_of_this_machine()
    _ignore_kernel_log_of_this_machine()
    _assume_unchanged_code()
    gc.freeze()
    gc.enable()
    serve(socket.socket(fileno=int(sys.argv[1])), _run_program)
