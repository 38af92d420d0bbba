"""`qd doctor`: checks the local setup and its nodes, and prints each problem with its fix."""

import asyncio
import logging
import os
import shlex
import socket
import stat
import struct
import sys
import time
from collections.abc import Mapping
from typing import NotRequired, TypedDict

import click
import msgspec

from agent.protocol.api.doctor import DOCTOR, HostRuntime
from agent.protocol.api.nodes import HELLO, Hello
from agent.protocol.lists.nodes import ListedNode
from agent.system.home import Home, RunEntry, read_identity, read_private
from agent.system.home.host_home import LOST_KEYS, deployed_home, has_lost_keys
from agent.text.suggested_commands import with_mesh_option
from discovery.error_log import log_and_ignore
from discovery.errors import LocalError, QuarterdeckError, Refused
from discovery.member import addr_text
from discovery.rpc import Empty
from discovery.versions import is_too_old
from discovery.wording import counted
from tui.cli.common import is_terminal, print_json, print_text, run_async, scoped, use_colours
from tui.cli.help_layout import QdCommand
from tui.exit_codes import FAILED, OK, UNREACHABLE, USAGE, Fail
from tui.ops.scope import Scope
lazy from agent.protocol.ops.operators_file import Operators
lazy from agent.protocol.settings.config import CONFIG_FILE, check_file, unknown_variables
lazy from agent.protocol.unanswered import Unanswered
lazy from agent.rpc.doctor.disk_check import disk_check
lazy from agent.system.home.hanging import hanging_text, is_hanging
lazy from agent.system.home.permissions import writable_by_others
lazy from agent.system.install.build_id import fingerprint
lazy from agent.system.install.interpreter import AgentPython
lazy from agent.text.safe_text import pad
lazy from discovery.lifecycle import CauseCode
lazy from discovery.text import clean
lazy from tui.client.all_nodes import list_all_nodes
lazy from tui.client.attach import attach
lazy from tui.client.client import Client
lazy from tui.client.dial.connect import BUSY_TIMEOUT_S, attach_entry
lazy from tui.client.dial.nearby_agents import is_mdns_off
lazy from tui.client.dial.routes import SSH_ROUTES_MAX, is_agent_reachable_by_ssh
lazy from tui.client.meshes.mesh_agent import no_agent_text
lazy from tui.client.meshes.mesh_config import local_agents
lazy from tui.deploy.bundle.python_builds import list_builds
lazy from tui.deploy.bundle.python_check import is_deploy_target, python_problems
lazy from tui.deploy.key_check import key_files
lazy from tui.deploy.plan.python_choice import BUNDLED
lazy from tui.deploy.self_test_check import self_test_verdict
lazy from tui.keys.known_hosts import KnownHosts
lazy from tui.model.agent_version import runs_other_version

logger = logging.getLogger(__name__)


class Check(TypedDict):
    """One line of `qd doctor`."""

    what: str
    """The subject of the check, such as `clock`."""
    ok: bool | None
    """True if the check passed, False if it failed, and None for a warning."""
    text: str
    node: str | None
    reason: NotRequired[str | None]
    """Only for `--self-test`: why the test failed."""


MDNS_GROUP = "224.0.0.251"
MDNS_GROUP_IPV6 = "ff02::fb"
CLOCK_LIMIT_MS = 30_000
SELF_TEST = "self-test"
MARKS = {True: ("ok", "green"), None: ("warn", "yellow"), False: ("WRONG", "red")}
OTHER_VARIABLES = frozenset({"QD_CONTAINER", "QD_DEBUG", "QD_DEPLOY_PYTHON", "QD_PERSIST"})
"""Valid variables that aren't settings of an agent."""
RUN_VARIABLES = frozenset({"QD_NODE", "QD_NODE_ID", "QD_NODE_NAME"})
"""Variables that `qd run` sets for the programs that it starts, which can include `qd doctor`."""


@click.command(cls=QdCommand)
@click.option(
    "--self-test",
    is_flag=True,
    help="Only test that each agent on this machine can start a program.",
)
@scoped("all", all="Also list the checks that passed.")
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
    build = fingerprint()
    if self_test:
        checks = await _run_self_tests(scope)
    elif scope.via is not None:
        requested_at_s = time.time()
        async with await scope.attach() as client:
            checks = await _check_agent(scope.home, client, requested_at_s)
    else:
        checks = await _check_home(scope)
    has_failure = any(check["ok"] is False for check in checks)
    if scope.json:
        print_json({"ok": not has_failure, "build": build, "checks": checks})
    elif self_test or scope.options["all"] or not is_terminal(sys.stdout):
        print_text("\n".join(map(_format_check, checks)))
    else:
        warnings = [check for check in checks if check["ok"] is None]
        failures = [check for check in checks if check["ok"] is False]
        passed_count = len(checks) - len(warnings) - len(failures)
        passed = _result(counted(passed_count, "check"), True, "`qd doctor --all` lists them")
        print_text("\n".join(map(_format_check, (passed, *warnings, *failures))))
    return FAILED if has_failure else OK


async def _run_self_tests(scope: Scope) -> list[Check]:
    """Runs the self-test on each locally running node, or only on the node that --via names."""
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
    try:
        result = await client.self_test()
    except Refused as error:
        if error.code == "login":
            raise Fail(USAGE, f"{client.name}: not a node of this machine; run this on its host") from error
        raise
    return {**_result(SELF_TEST, *self_test_verdict(result, None), client.name), "reason": result.reason}


async def _check_home(scope: Scope) -> list[Check]:
    """Checks the local setup, each local agent, and one remote agent of each mesh that has no local agent."""
    home = scope.home
    meshes = _meshes_to_check(scope)
    entries = [entry for entry in local_agents(home, scope.mesh) if scope.mesh in (None, entry.mesh)]
    results = await asyncio.gather(
        *(_check_local_agent(home, entry) for entry in entries),
        *(_check_remote_agent(scope, mesh) for mesh in meshes),
    )
    agent_checks = [check for result in results for check in result]

    checks = [*local_checks(home, entries, has_agent=bool(agent_checks)), *agent_checks]
    # Agents of the same mesh report some identical checks.
    return [check for index, check in enumerate(checks) if check not in checks[:index]]


def _meshes_to_check(scope: Scope) -> list[str]:
    """Returns the selected meshes that have known hosts. Without --mesh, skips those removed by `qd meshes forget`."""
    home = scope.home
    meshes = [mesh for mesh in KnownHosts(home).meshes() if scope.mesh in (None, mesh)]
    if scope.mesh is None:
        forgotten = KnownHosts(home).forgotten_meshes()
        return [mesh for mesh in meshes if mesh not in forgotten]
    if scope.mesh not in (*home.meshes(), *meshes):
        names = ", ".join(home.meshes()) or "none"
        raise Fail(USAGE, f"mesh {scope.mesh}: not known on this machine; known meshes: {names}")
    return meshes


async def _check_remote_agent(scope: Scope, mesh: str) -> list[Check]:
    """Checks the remote agent that commands for the mesh connect to. Skips a local agent, which is checked separately."""
    try:
        async with await attach(scope.home, None, mesh, scope.operator_key) as client:
            if client.entry is not None:
                return [_result("hosts", False, client.read_only_reason)] if client.read_only_reason else []
            # Time a new request, so that the search for a host doesn't count as response time.
            requested_at_s = time.time()
            client.hello = await client.ask(HELLO, Empty())
            return [
                *await _check_agent(scope.home, client, requested_at_s),
                *await _check_cut_off_hosts(scope, client),
            ]
    except QuarterdeckError as error:
        return [_result("hosts", False, str(error))]


def local_checks(home: Home, entries: list[RunEntry], has_agent: bool = False) -> list[Check]:
    """Checks this machine's keys, folders, configuration and network, without contacting an agent.

    `has_agent` means that commands have an agent to connect to, so the lack of a local node is not a problem.
    """
    if has_agent and not home.meshes():  # This operator has only a personal key, and no mesh keys.
        return [_check_config(home), *_check_environment()]
    if has_lost_keys(home):
        return [_result("meshes", False, f"{home.root}: {LOST_KEYS}")]
    checks = [
        *_check_keys(home),
        *_check_folders(home),
        _check_disk(home),
        _check_operators(home),
        _check_config(home),
        *_check_environment(),
        _check_ports(),
        _check_multicast(home),
    ]
    if not entries and not has_agent:
        advice = (
            "`qd deploy HOST` adds a host or finishes its setup without a local agent; `qd agent` starts one"
        )
        # A deployed host must run an agent. On any other machine this is only a warning.
        verdict = False if home == deployed_home() else None
        checks.append(_result("nodes", verdict, no_agent_text(home, advice)))
    return checks


def _check_keys(home: Home) -> list[Check]:
    """Checks that this machine's key files are usable.

    A missing operator key is only a warning. The keys of individual nodes are reported only if they are unusable.
    """
    is_deployed = home == deployed_home()
    meshes = sorted(path.name for path in home.config.glob("meshes/*")) if is_deployed else home.meshes()
    if not meshes:
        text = (
            f"no mesh in {home.config}; create one with `qd init --mesh NAME`, or add hosts with `qd deploy`"
        )
        return [_result("meshes", False, text)]

    keys = key_files(home, meshes)
    # List the operator key after the backbone and client keys, and before the keys of each mesh.
    # It isn't parsed, because it may have any type or a passphrase.
    keys.insert(2, ("operator key", home.operator_key_file, read_private))
    checks = []
    for subject, path, read in keys:
        try:
            read(path, subject)
        except LocalError as error:
            is_optional = not path.exists() and subject == "operator key"
            text = str(error)
            if is_deployed and subject != "operator key":
                # The error reads "problem; advice". A host that `qd deploy` installed needs different advice.
                problem = text.rpartition("; ")[0] or text
                text = f"{problem}; run `qd deploy` for this host, from your own machine"
            checks.append(_result(subject, None if is_optional else False, text))
        else:
            checks.append(_result(subject, True, f"{path}, mode {stat.S_IMODE(path.stat().st_mode):04o}"))

    for path in sorted(home.state.glob("*/*/identity_ed25519")):
        node = path.parent.name
        try:
            read_identity(path, "node key", f"restore it from a backup, or run `qd rekey {node}`")
        except LocalError as error:
            checks.append(_result("node key", False, str(error), node))
    return checks


def _check_folders(home: Home) -> list[Check]:
    checks = []
    for folder in writable_by_others(home):
        text = f"{folder}: others can write to it; run `chmod go-w {shlex.quote(str(folder))}`, or `qd init`"
        checks.append(_result("folder", False, text))
    return checks


def _check_disk(home: Home) -> Check:
    check = disk_check(home.state)
    return _result(check["what"], check["ok"], check["text"])


def _check_operators(home: Home) -> Check:
    path = home.operators_file
    if not path.exists():
        effect = "only the mesh's operators can control the nodes on this machine"
        return _result("operators", False, f"{path}: missing, so {effect}; `qd init` creates it")
    operators = Operators(path)
    if operators.problems:
        return _result("operators", False, "; ".join(map(str, operators.problems)))
    return _result("operators", True, f"{counted(len(operators.lines), 'key')} in {path}")


def _check_config(home: Home) -> Check:
    path = home.config / CONFIG_FILE
    try:
        check_file(home.config)
    except LocalError as error:
        return _result("config", False, str(error))
    if not path.exists():
        return _result("config", True, "no config.toml, so the defaults are used")
    if path.stat().st_size == 0:
        text = (
            f"{path}: empty, so the defaults are used; maybe the host crashed while it was "
            "written: restore it or delete it"
        )
        return _result("config", None, text)
    return _result("config", True, f"{path} is valid")


def _check_environment() -> list[Check]:
    checks = []
    for name, nearest in unknown_variables():
        if name not in OTHER_VARIABLES | RUN_VARIABLES:
            advice = f"did you mean {nearest}?" if nearest else "remove it"
            checks.append(_result("environment", None, f"{name} has no effect; {advice}"))
    return checks


def _check_ports() -> Check:
    """Checks that a port number is free for both UDP and TCP, because a node uses the same number for both."""
    try:
        with socket.socket(socket.AF_INET, socket.SOCK_STREAM) as tcp:
            tcp.bind(("", 0))
            port = tcp.getsockname()[1]
            with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as udp:
                udp.bind(("", port))
    except OSError as error:
        return _result(
            "ports", False, f"no port is free for both UDP and TCP ({error.strerror}); see `ss -tulpn`"
        )
    return _result("ports", True, "a port is free for both UDP and TCP")


def _check_multicast(home: Home) -> Check:
    """Checks that the multicast groups of mDNS can be joined, unless mDNS is off. One address family is enough."""
    if is_mdns_off(home):
        return _result("mDNS", True, "disabled by QD_NO_MDNS or no_mdns, so multicast was not tried")
    groups = (
        (socket.AF_INET, socket.IPPROTO_IP, socket.IP_ADD_MEMBERSHIP, MDNS_GROUP, struct.pack("=l", 0)),
        (socket.AF_INET6, socket.IPPROTO_IPV6, socket.IPV6_JOIN_GROUP, MDNS_GROUP_IPV6, struct.pack("@I", 0)),
    )
    first_error = ""
    for family, level, option, group, any_interface in groups:
        try:
            with socket.socket(family, socket.SOCK_DGRAM, socket.IPPROTO_UDP) as sock:
                sock.setsockopt(level, option, socket.inet_pton(family, group) + any_interface)
        except OSError as error:
            first_error = first_error or str(error.strerror)
        else:
            return _result("mDNS", True, f"multicast group {group} can be joined")
    text = (
        f"multicast doesn't work here ({first_error}), so nodes can't discover each other on the local "
        "network; start them with --join HOST:PORT"
    )
    return _result("mDNS", None, text)


async def _check_local_agent(home: Home, entry: RunEntry) -> list[Check]:
    """Connects to an agent on this machine and checks it. A failed connection is returned as a failed check."""
    hanging = await asyncio.to_thread(is_hanging, entry)
    requested_at_s = time.time()
    try:
        client = await attach_entry(home, entry, timeout_s=None if hanging else BUSY_TIMEOUT_S)
    except QuarterdeckError as error:
        if isinstance(error, Refused) and error.code == "old_build":
            return [_result("version", False, error.sentence.removeprefix(f"{entry.name}: "), entry.name)]
        text = f"process {entry.pid} is running but doesn't respond: {error}; see its log, or stop it"
        if hanging:
            text = hanging_text(entry).removeprefix(f"{entry.name}: ")
        return [_result("answers", False, text, entry.name)]
    async with client:
        return await _check_agent(home, client, requested_at_s)


async def _check_cut_off_hosts(scope: Scope, client: Client) -> list[Check]:
    """Returns a failed check for each host that the mesh reports as dead, although ssh shows its agent running."""
    rows = await list_all_nodes(client, client.mesh)
    # The mesh keeps out a host that is too old, and the agent's own checks say so.
    dead = {row.id for row in rows if row.state == "dead" and not is_too_old(row.data)}
    hosts = [host for host in KnownHosts(scope.home).all() if host.id in dead and host.login and host.addr]
    running = await asyncio.gather(*map(is_agent_reachable_by_ssh, hosts[:SSH_ROUTES_MAX]))
    text = (
        "its agent is running, but can't reach {}; check port 7420 between them, and use `--via {}` meanwhile"
    )
    return [
        _result("cut off", False, text.format(client.name, host.name), host.name)
        for host, is_running in zip(hosts, running, strict=False)
        if is_running
    ]


async def _check_agent(home: Home, client: Client, requested_at_s: float) -> list[Check]:
    """Checks one agent's response time and clock, adds the agent's own checks, and checks its mesh's hosts.

    `requested_at_s` is the Unix time at which the agent's greeting, `client.hello`, was requested.
    """
    took_s = time.time() - requested_at_s
    name = client.name
    route = f"through {client.through}" if client.through else f"at {addr_text(client.link.addr)}"
    checks = [_result("answers", True, f"{route}, in {took_s * 1000:.0f} ms", name)]
    checks += _check_clock(client.hello, requested_at_s, took_s, name)
    try:
        response = await client.ask(DOCTOR, Empty())
        for reported in response.get("checks") or ():
            if not isinstance(reported, dict) or reported.get("what") == "clock":
                continue
            # A check of the whole mesh gets no node name, so that the copies from several agents are merged.
            node = None if reported.get("of_mesh") else name
            text = str(reported.get("text") or "no details")
            checks.append(_result(str(reported.get("what")), reported.get("ok"), text, node))
        checks += [_result("not checked", None, line, name) for line in Unanswered.read(response).lines()]
        rows = await list_all_nodes(client, client.mesh)
        checks += await _check_hosts(rows, response["hosts"])
    except QuarterdeckError as error:
        checks.append(_result("its own checks", None, f"not available: {error}", name))
    if len(home.meshes()) > 1:
        for check in checks:  # The suggested commands must not act on the default mesh.
            check["text"] = with_mesh_option(check["text"], client.mesh)
    return checks


async def _check_hosts(rows: list[ListedNode], hosts: Mapping[str, HostRuntime]) -> list[Check]:
    """Checks the state, version, last self-test and Python of each host."""
    checks = []
    pythons = {}
    builds = []
    local_hostname = socket.gethostname()
    for row in sorted(rows, key=lambda row: row.name):
        name = row.name
        checks += _check_state_and_version(row)
        host = hosts.get(name)
        if host is None:
            continue
        is_target = is_deploy_target(row, local_hostname)
        if is_target:
            with log_and_ignore(logger, "decoding a host's Python details", msgspec.ValidationError):
                pythons[str(row.host)] = msgspec.convert(host.get("python"), AgentPython)
        needs_self_test = is_target and not row.read_only  # the test shows that `qd run` works
        if needs_self_test or host.get("self_test"):
            checks.append(_result(SELF_TEST, *self_test_verdict(host.get("self_test"), row.build), name))

    # The bundled builds matter only if `qd deploy` would install them. That command also reports an unreadable list.
    if (os.environ.get("QD_DEPLOY_PYTHON") or BUNDLED) == BUNDLED:
        with log_and_ignore(logger, "listing the bundled Python builds", LocalError):
            builds = await asyncio.to_thread(list_builds)
    return [*checks, *(_result("Python", None, text) for text in python_problems(pythons, builds))]


def _check_state_and_version(row: ListedNode) -> list[Check]:
    """Returns a `qd doctor` finding if the node is dead or degraded, and another if it runs another version."""
    name = row.name
    checks = []
    if row.state == "dead":
        is_expected = not row.is_host or row.planned
        text = f"dead; `qd node {name}` shows why"
        checks.append(_result("state", None if is_expected else False, text, name))
    elif row.state == "degraded":
        # OTHER means that the state disk can't be written, or that the agent's Python was removed.
        is_broken = any(cause.code == CauseCode.OTHER for cause in row.causes or ())
        text = f"degraded: {row.reason}; `qd node {name}` shows more"
        checks.append(_result("state", False if is_broken else None, text, name))
    if row.is_host and row.is_up and runs_other_version(row):
        text = "runs another version than this qd, which blocks `qd apply` and jobs; finish the upgrade with `qd deploy`"
        checks.append(_result("version", None, text, name))
    return checks


def _check_clock(hello: Hello, requested_at_s: float, took_s: float, name: str) -> list[Check]:
    wall_ms = hello.get("wall_ms")
    if not isinstance(wall_ms, int | float):
        return []
    skew_ms = wall_ms - (requested_at_s + took_s / 2) * 1000
    uncertainty_ms = took_s * 500  # half the round trip
    min_skew_ms = max(0.0, abs(skew_ms) - uncertainty_ms)
    if min_skew_ms > CLOCK_LIMIT_MS:
        text = f"{min_skew_ms / 1000:.0f} s {'ahead of' if skew_ms > 0 else 'behind'} this host; check its time sync"
        return [_result("clock", False, text, name)]
    return [_result("clock", True, f"within {max(1, round(uncertainty_ms))} ms of this host", name)]


def _result(subject: str, ok: bool | None, text: str, node: str | None = None) -> Check:
    return {"what": subject, "ok": ok, "text": text, "node": node}


def _format_check(check: Check) -> str:
    label, colour = MARKS[check["ok"]]
    mark = pad(label, 5)
    prefix = f"{clean(check['node'])}: " if check["node"] else ""
    if use_colours():
        mark = click.style(mark, fg=colour)
    return f"{mark}  {prefix}{clean(check['what'])}: {clean(check['text'])}"
