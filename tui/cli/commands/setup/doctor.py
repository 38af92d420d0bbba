"""`qd doctor`: checks this home and its nodes, with one line for each problem and its fix."""

from __future__ import annotations

import asyncio
import contextlib
import os
import shlex
import socket
import stat
import struct
import sys
import time
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, NotRequired, TypedDict

import click
import msgspec

from agent.core.api.doctor import DOCTOR, HostRuntime
from agent.core.api.nodes import HELLO, Hello
from agent.core.lists.nodes import ListedNode
from agent.core.suggested_commands import with_mesh_option
from agent.process.home import Home, RunEntry, read_identity
from agent.process.home.host_home import LOST_KEYS, deployed_home, has_lost_keys
from discovery.errors import LocalError, QuarterdeckError, Refused
from discovery.member import addr_text
from discovery.rpc import Empty
from discovery.wording import counted
from tui.cli.common import is_terminal, print_json, print_text, run_async, scoped, use_colours
from tui.cli.help_layout import QdCommand
from tui.exit_codes import FAILED, OK, UNREACHABLE, USAGE, Fail
from tui.ops.scope import Scope

if TYPE_CHECKING:
    from tui.client.client import Client


class Check(TypedDict):
    """One line of `qd doctor`."""

    what: str
    ok: bool | None
    """None is a warning."""
    text: str
    node: str | None
    reason: NotRequired[str | None]
    """Only for `--self-test`: why the test failed."""


MDNS_GROUP = "224.0.0.251"
MDNS_GROUP_IPV6 = "ff02::fb"
CLOCK_LIMIT_MS = 30_000
SELF_TEST = "self-test"
MARKS = {True: ("ok", "green"), None: ("warn", "yellow"), False: ("WRONG", "red")}
OTHER_VARIABLES = frozenset(
    {
        *("QD_FLEET", "QD_SHOWCASE", "QD_DEMO_HOME", "QD_HEADLESS", "QD_CHECK", "QD_FOR", "QD_DEBUG"),
        *("QD_PARALLEL", "QD_MODE", "QD_OWNER", "QD_REPLICAS", "QD_BY", "QD_DEPLOY_PYTHON"),
    }
)
"""Variables that only the demo or a single command reads."""
RUN_VARIABLES = frozenset({"QD_NODE", "QD_NODE_ID", "QD_NODE_NAME"})
"""Variables that `qd run` sets for the programs that it starts; this command may be one."""


@click.command(cls=QdCommand)
@click.option(
    "--self-test",
    is_flag=True,
    help="Only run the self-test of `qd deploy`: each agent on this machine starts a harmless program.",
)
@scoped("all", all="Also list the checks that passed, as piped output does.")
def doctor(scope: Scope, self_test: bool) -> int:
    """Check this machine and its nodes for common problems, and say how to fix each.

    It checks ports, multicast, keys, operators, clock, disk, journal and version, and shows the state and last
    self-test of each host. With --via it checks only that node. The exit status is 1 if a line says WRONG, as for a
    dead host.

    \b
    Example:
      qd doctor
    """
    return run_async(_doctor(scope, self_test))


async def _doctor(scope: Scope, self_test: bool) -> int:
    from agent.process.build_id import fingerprint

    build = fingerprint()
    if self_test:
        checks = await _run_self_tests(scope)
    elif scope.via is not None:
        asked = time.time()
        async with await scope.attach() as client:
            checks = await _checks_of_agent(scope.home, client, asked)
    else:
        checks = await _of_home(scope)
    wrong = any(check["ok"] is False for check in checks)
    if scope.json:
        print_json({"ok": not wrong, "build": build, "checks": checks})
    elif self_test or scope.options["all"] or not is_terminal(sys.stdout):
        print_text("\n".join(map(_line, checks)))
    else:
        print_text("\n".join(brief_lines(checks)))
    return FAILED if wrong else OK


def brief_lines(checks: list[Check]) -> list[str]:
    """Returns the problems, the worst last, after one line for all that is ok."""
    found = sorted((check for check in checks if not check["ok"]), key=lambda check: check["ok"] is False)
    good = _check(counted(len(checks) - len(found), "check"), True, "`qd doctor --all` lists them")
    return [_line(check) for check in (good, *found)]


async def _run_self_tests(scope: Scope) -> list[Check]:
    """Has the nodes of this home run their self-test, or the one of --via."""
    from tui.client.connect import BUSY_TIMEOUT_S, attach_entry
    from tui.client.mesh_agent import no_agent_text

    if scope.via is not None:
        async with await scope.attach() as client:
            return [await _run_self_test(client)]
    checks = []
    for entry in scope.home.running():
        if scope.mesh in (None, entry.mesh):
            async with await attach_entry(scope.home, entry, timeout_s=BUSY_TIMEOUT_S) as client:
                checks.append(await _run_self_test(client))
    if not checks:
        raise Fail(UNREACHABLE, no_agent_text(scope.home, "run this on the host that you want to test"))
    return checks


async def _run_self_test(client: Client) -> Check:
    from tui.deploy.self_test_check import OLDER, self_test_verdict

    try:
        result = await client.self_test()
    except Refused as error:
        if error.code == "login":
            raise Fail(USAGE, f"{client.name}: not a node of this machine; run this on its host") from error
        if error.code != "unknown_method":
            raise
        return _check(SELF_TEST, *OLDER, client.name)
    return {
        **_check(SELF_TEST, *self_test_verdict(result, None), client.name),
        "reason": result.reason,
    }


async def _of_home(scope: Scope) -> list[Check]:
    """Returns the checks of this home, of its running nodes, and of a host of each mesh that has none here."""
    from tui.cli.commands.setup.workstation_offer import needless_nodes
    from tui.client.mesh_config import local_agents, meshes_with_hosts
    from tui.keys.known_hosts import KnownHosts

    home = scope.home
    known = [mesh for mesh in meshes_with_hosts(home) if scope.mesh in (None, mesh)]
    if scope.mesh is not None and scope.mesh not in (*home.meshes(), *known):
        has = ", ".join(home.meshes()) or "none"
        raise Fail(USAGE, f"mesh {scope.mesh}: not known on this machine; known meshes: {has}")
    if scope.mesh is None:
        forgotten = KnownHosts(home).forgotten_meshes()
        known = [mesh for mesh in known if mesh not in forgotten]
    entries = [e for e in local_agents(home, scope.mesh) if scope.mesh in (None, e.mesh)]
    asked = await asyncio.gather(
        *(_ask(home, entry) for entry in entries),
        *(_ask_a_host(scope, mesh) for mesh in known),
    )
    of_nodes = [check for found in asked for check in found]
    offers = [
        _check("workstation", None, n.advice, n.entry.name) for n in await needless_nodes(home, scope.mesh)
    ]
    checks = [*local_checks(home, entries, asks_hosts=bool(of_nodes)), *of_nodes, *offers]
    return [check for at, check in enumerate(checks) if check not in checks[:at]]


async def _ask_a_host(scope: Scope, mesh: str) -> list[Check]:
    """Returns the checks of the host that answers the commands for a mesh; none if a node of this home does."""
    from tui.client.attach import attach

    try:
        async with await attach(scope.home, None, mesh, scope.operator_key) as client:
            if client.entry is not None:
                return [_check("hosts", False, client.read_only_reason)] if client.read_only_reason else []
            asked = time.time()
            client.hello = await client.ask(
                HELLO, Empty()
            )  # the search for a host is no part of its response time
            return [*await _checks_of_agent(scope.home, client, asked), *await _cut_off_hosts(scope, client)]
    except QuarterdeckError as error:
        return [_check("hosts", False, str(error))]


def local_checks(home: Home, entries: list[RunEntry], asks_hosts: bool = False) -> list[Check]:
    """Returns the checks that need no node. `asks_hosts`: commands don't need a node of this home."""
    if asks_hosts and not home.meshes():  # an operator with a key of their own
        return [_config(home), *_environment()]
    if has_lost_keys(home):
        return [_check("meshes", False, f"{home.root}: {LOST_KEYS}")]
    checks = [
        *_key_checks(home),
        *_folders(home),
        _disk(home),
        _operators(home),
        _config(home),
        *_environment(),
    ]
    checks += [_ports(), _multicast(home)]
    if not entries and not asks_hosts:
        from tui.client.mesh_agent import no_agent_text

        checks.append(
            _check(
                "nodes",
                False if home == deployed_home() else None,
                no_agent_text(
                    home,
                    "`qd deploy HOST` adds a host or finishes its setup without a local agent; `qd agent` starts one",
                ),
            )
        )
    return checks


def _key_checks(home: Home) -> list[Check]:
    from tui.deploy.key_check import key_files

    deployed = home == deployed_home()
    meshes = sorted(path.name for path in home.config.glob("meshes/*")) if deployed else home.meshes()
    if not meshes:
        return [
            _check(
                "meshes",
                False,
                f"no mesh in {home.config}; create one with `qd init --mesh NAME`, or add hosts with `qd deploy`",
            )
        ]
    wanted = key_files(home, meshes)
    wanted.insert(2, ("operator key", home.operator_key_file, _readable))
    checks = []
    for what, path, read in wanted:
        try:
            read(path, what)
        except LocalError as error:
            missing = not path.exists() and what == "operator key"
            text = str(error)
            if deployed and what != "operator key":
                text = f"{text.rpartition('; ')[0] or text}; run `qd deploy` for this host, from your own machine"
            checks.append(_check(what, None if missing else False, text))
        else:
            checks.append(_check(what, True, f"{path}, mode {stat.S_IMODE(path.stat().st_mode):04o}"))
    for path in sorted(home.state.glob("*/*/identity_ed25519")):
        node = path.parent.name
        try:
            read_identity(path, "node key", f"restore it from a backup, or run `qd rekey {node}`")
        except LocalError as error:
            checks.append(_check("node key", False, str(error), node))
    return checks


def _folders(home: Home) -> list[Check]:
    from agent.process.home.permissions import writable_by_others

    return [
        _check(
            "folder",
            False,
            f"{folder}: others can write to it; run `chmod go-w {shlex.quote(str(folder))}`, or `qd init`",
        )
        for folder in writable_by_others(home)
    ]


def _disk(home: Home) -> Check:
    from agent.rpc.disk_check import disk_check

    check = disk_check(home.state)
    return _check(check["what"], check["ok"], check["text"])


def _readable(path: Path, what: str) -> object:
    """Checks an operator's key file by its place and mode only: it may be of any type and have a passphrase."""
    from agent.process.home import read_private

    return read_private(path, what)


def _operators(home: Home) -> Check:
    from agent.core.ops.operators_file import Operators

    path = home.operators_file
    if not path.exists():
        return _check(
            "operators",
            False,
            f"{path}: missing, so only the mesh's operators can control the nodes on this machine; `qd init` creates it",
        )
    operators = Operators(path)
    count = len(operators.lines)
    problems = [str(problem) for problem in operators.problems]
    if problems:
        return _check("operators", False, "; ".join(problems))
    return _check("operators", True, f"{counted(count, 'key')} in {path}")


def _config(home: Home) -> Check:
    from agent.core.settings.config import CONFIG_FILE, check_file

    path = home.config / CONFIG_FILE
    try:
        check_file(home.config)
    except LocalError as error:
        return _check("config", False, str(error))
    if not path.exists():
        return _check("config", True, "no config.toml, so the defaults are used")
    if path.stat().st_size == 0:
        text = (
            f"{path}: empty, so the defaults are used; maybe the host crashed while it was "
            "written: restore it or delete it"
        )
        return _check("config", None, text)
    return _check("config", True, f"{path} is valid")


def _environment() -> list[Check]:
    from agent.core.settings.config import unknown_variables

    return [
        _check(
            "environment",
            None,
            f"{name} has no effect; {f'did you mean {nearest}?' if nearest else 'remove it'}",
        )
        for name, nearest in unknown_variables()
        if name not in OTHER_VARIABLES | RUN_VARIABLES
    ]


def _ports() -> Check:
    """Checks that one port number is free for both UDP and TCP, as each node needs it."""
    try:
        with socket.socket(socket.AF_INET, socket.SOCK_STREAM) as tcp:
            tcp.bind(("", 0))
            port = tcp.getsockname()[1]
            with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as udp:
                udp.bind(("", port))
    except OSError as error:
        return _check(
            "ports", False, f"no port is free for both UDP and TCP ({error.strerror}); see `ss -tulpn`"
        )
    return _check("ports", True, "a port is free for both UDP and TCP")


def _multicast(home: Home) -> Check:
    """Checks that the multicast groups of mDNS can be joined, unless mDNS is off. One address family is enough."""
    from tui.client.nearby_agents import is_mdns_off

    if is_mdns_off(home):
        return _check("mDNS", True, "disabled by QD_NO_MDNS or no_mdns, so multicast was not tried")
    groups = (
        (socket.AF_INET, socket.IPPROTO_IP, socket.IP_ADD_MEMBERSHIP, MDNS_GROUP, struct.pack("=l", 0)),
        (socket.AF_INET6, socket.IPPROTO_IPV6, socket.IPV6_JOIN_GROUP, MDNS_GROUP_IPV6, struct.pack("@I", 0)),
    )
    refusal = ""
    for family, level, option, group, any_interface in groups:
        try:
            with socket.socket(family, socket.SOCK_DGRAM, socket.IPPROTO_UDP) as sock:
                sock.setsockopt(level, option, socket.inet_pton(family, group) + any_interface)
        except OSError as error:
            refusal = refusal or str(error.strerror)
        else:
            return _check("mDNS", True, f"multicast group {group} can be joined")
    text = (
        f"multicast doesn't work here ({refusal}), so nodes can't discover each other on the local "
        "network; start them with --join HOST:PORT"
    )
    return _check("mDNS", None, text)


async def _ask(home: Home, entry: RunEntry) -> list[Check]:
    """Returns the checks that a running node reports, and those of its connection and clock."""
    from agent.process.home.hanging import hanging_text, is_hanging
    from tui.client.connect import BUSY_TIMEOUT_S, attach_entry

    hanging = await asyncio.to_thread(is_hanging, entry)
    asked = time.time()
    try:
        client = await attach_entry(home, entry, timeout_s=None if hanging else BUSY_TIMEOUT_S)
    except QuarterdeckError as error:
        text = f"process {entry.pid} is running but doesn't respond: {error}; see its log, or stop it"
        if hanging:
            text = hanging_text(entry).removeprefix(f"{entry.name}: ")
        return [_check("answers", False, text, entry.name)]
    async with client:
        return await _checks_of_agent(home, client, asked)


async def _cut_off_hosts(scope: Scope, client: Client) -> list[Check]:
    """Returns a check for each host that the others count as dead, but whose agent this machine reaches over ssh."""
    from tui.client.all_nodes import list_all_nodes
    from tui.client.any_host import LOGINS_TRIED, agent_runs
    from tui.keys.known_hosts import KnownHosts

    dead = {row.id for row in await list_all_nodes(client, client.mesh) if row.state == "dead"}
    hosts = [host for host in KnownHosts(scope.home).all() if host.id in dead and host.login and host.addr]
    runs = await asyncio.gather(*map(agent_runs, hosts[:LOGINS_TRIED]))
    text = (
        "its agent is running, but can't reach {}; check port 7420 between them, and use `--via {}` meanwhile"
    )
    return [
        _check("cut off", False, text.format(client.name, host.name), host.name)
        for host, is_running in zip(hosts, runs, strict=False)
        if is_running
    ]


async def _checks_of_agent(home: Home, client: Client, asked: float) -> list[Check]:
    """Returns the checks that a node reports, its response time and its clock. `asked` is the Unix time of the
    question."""
    from agent.core.unanswered import Unanswered
    from tui.client.all_nodes import list_all_nodes

    took_s, name = time.time() - asked, client.name
    where = f"through {client.through}" if client.through else f"at {addr_text(client.link.addr)}"
    checks = [_check("answers", True, f"{where}, in {took_s * 1000:.0f} ms", name)]
    checks += _clock(client.hello, asked, took_s, name)
    try:
        response = await client.ask(DOCTOR, Empty())
        checks += [
            _check(str(c.get("what")), c.get("ok"), str(c.get("text") or "no details"), node)
            for c in response.get("checks") or ()
            if isinstance(c, dict) and c.get("what") != "clock"
            for node in [None if c.get("of_mesh") else name]  # each node that is asked would repeat it
        ]
        missing = Unanswered.read(response) if "hosts" in response else Unanswered(old={name})
        checks += [_check("not checked", None, line, name) for line in missing.lines()]
        checks += await _of_hosts(
            await list_all_nodes(client, client.mesh), response.get("hosts") or {}, missing.old
        )
    except QuarterdeckError as error:
        checks.append(_check("its own checks", None, f"not available: {error}", name))
    if len(home.meshes()) > 1:
        # Without --mesh, a suggested command would change the default mesh.
        for check in checks:
            check["text"] = with_mesh_option(check["text"], client.mesh)
    return checks


async def _of_hosts(rows: list[ListedNode], hosts: Mapping[str, HostRuntime], old: set[str]) -> list[Check]:
    """Returns the checks of a mesh's hosts, from their rows and what each has reported. `old` ones have no self-test."""
    from agent.process.system.interpreter import AgentPython
    from discovery.lifecycle import CauseCode
    from tui.deploy.python_builds import list_builds
    from tui.deploy.python_check import is_deploy_target, python_problems
    from tui.deploy.python_choice import BUNDLED
    from tui.deploy.self_test_check import self_test_verdict
    from tui.model.agent_version import older_version

    checks = []
    pythons = {}
    builds = []
    here = socket.gethostname()
    for row in sorted(rows, key=lambda row: row.name):
        name = row.name
        if row.state == "dead":
            expected = not row.is_host or row.planned
            checks.append(
                _check("state", None if expected else False, f"dead; `qd node {name}` shows why", name)
            )
        elif row.state == "degraded":
            # This code stands for a state disk that can't be written, and for a Python that is gone.
            broken = any(cause.code == CauseCode.OTHER for cause in row.causes or ())
            text = f"degraded: {row.reason}; `qd node {name}` shows more"
            checks.append(_check("state", False if broken else None, text, name))
        version = older_version(row.level)
        if version and row.is_host:
            checks.append(
                _check("version", None, f"{version}, older than this qd; `qd deploy` upgrades it", name)
            )
        if (host := hosts.get(name)) is None:
            continue
        if is_target := is_deploy_target(row, here):
            with contextlib.suppress(msgspec.ValidationError):
                pythons[str(row.host)] = msgspec.convert(host.get("python"), AgentPython)
        if name not in old and (is_target or host.get("self_test")):
            checks.append(_check(SELF_TEST, *self_test_verdict(host.get("self_test"), row.build), name))
    if (os.environ.get("QD_DEPLOY_PYTHON") or BUNDLED) == BUNDLED:  # else `qd deploy` brings none of these
        with contextlib.suppress(LocalError):  # `qd deploy` says more about a list that can't be read
            builds = await asyncio.to_thread(list_builds)
    return [*checks, *(_check("Python", None, text) for text in python_problems(pythons, builds))]


def _clock(hello: Hello, asked: float, took_s: float, name: str) -> list[Check]:
    wall = hello.get("wall_ms")
    if not isinstance(wall, int | float):
        return []
    skew = wall - (asked + took_s / 2) * 1000
    off = max(0.0, abs(skew) - took_s * 500)
    if off > CLOCK_LIMIT_MS:
        text = f"{off / 1000:.0f} s {'ahead of' if skew > 0 else 'behind'} this host; check its time sync"
        return [_check("clock", False, text, name)]
    return [_check("clock", True, f"within {max(1, round(took_s * 500))} ms of this host", name)]


def _check(what: str, ok: bool | None, text: str, node: str | None = None) -> Check:
    return {"what": what, "ok": ok, "text": text, "node": node}


def _line(check: Check) -> str:
    from agent.core.safe_text import clean, pad

    word, colour = MARKS[check["ok"]]
    mark = pad(word, 5)
    where = f"{clean(check['node'])}: " if check["node"] else ""
    if use_colours():
        mark = click.style(mark, fg=colour)
    return f"{mark}  {where}{clean(check['what'])}: {clean(check['text'])}"
