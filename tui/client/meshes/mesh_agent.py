"""Chooses the agent that serves the requests for one mesh: a local agent if possible, otherwise a remote host."""

import asyncio
import getpass
import logging
import os
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

from agent.protocol.rights import ADMIN
from agent.system.home import Home, RunEntry
from agent.system.home.hanging import Hanging, hanging_text, is_hanging, is_stopped
from agent.system.home.host_home import GROUP, SOCKETS, deployed_home, service_command
from discovery.error_log import log_and_ignore
from discovery.errors import QuarterdeckError, Refused, RemoteError, Unreachable
from discovery.versions import runs_this_version
from tui.client.client import Client, PrintLine
from tui.client.dial.connect import BUSY_TIMEOUT_S, LOCAL_TIMEOUT_S, attach_entry
from tui.client.meshes.mesh_config import local_agents
from tui.client.meshes.mesh_requests import cancel_all
from tui.keys.known_agents import KnownAgents
from tui.keys.known_hosts import KnownHosts
lazy from agent.system.home.other_agents import other_agents, starting_agent
lazy from tui.client.dial.any_host import attach_any
lazy from tui.client.dial.host_agent import attach_to_host
lazy from tui.client.dial.mesh_relay import MeshRelay
lazy from tui.client.dial.nearby_agents import attach_nearby

logger = logging.getLogger(__name__)

NODES_PROBED = 8
PROBE_TIMEOUT_S = 1.5


@dataclass(frozen=True)
class AgentChooser:
    """Chooses the most suitable agent for a mesh, and connects to it with the operator's key."""

    home: Home
    operator_key: Path | None
    print_line: PrintLine
    relays: Callable[[], Sequence[Client]] = list
    """Returns the open clients of other meshes, through which a connection can be relayed."""
    on_greeting: Callable[[], None] = lambda: None
    """Called when a known host first responds."""

    async def attach(self, mesh: str | None) -> Client:
        """Connects to a node of `mesh`, preferring a local agent to a remote host.

        Falls back to a node of another mesh, which may have data about `mesh`.
        """
        entries = local_agents(self.home, mesh)
        deployed = KnownHosts(self.home).meshes()
        has_only_remote_agents = mesh in deployed and all(entry.mesh != mesh for entry in entries)
        if not entries or has_only_remote_agents:
            logger.debug("mesh %s: no local agent; looking for a host", mesh or "(any)")
            client = await self._attach_non_local(mesh)
            if client is not None:
                return client
            if mesh is not None:
                if deployed and mesh not in deployed:
                    logger.debug("mesh %s: no host found; falling back to mesh %s", mesh, deployed[0])
                    without_relays = AgentChooser(self.home, self.operator_key, self.print_line)
                    return await without_relays.attach(deployed[0])
                _require_joined(self.home, mesh)

        entries = sorted(entries, key=lambda entry: entry.mesh != mesh)
        try:
            # Without any local agent, this raises the error that explains how to start one.
            client = await self.first_local(entries, lambda: _no_response_text(self.home, entries, mesh))
        except Refused as error:
            if error.code != "old_build" or mesh not in deployed:
                raise
            # `qd deploy` doesn't upgrade the agent of a workstation, which must not block the mesh's hosts.
            host = await self._attach_non_local(mesh)
            if host is None:
                raise
            return host
        if client.mesh in deployed:
            client = await self._switch_if_cut_off(client)
        return await self._prefer_this_version(client)

    async def first_local(self, entries: Sequence[RunEntry], error_text: Callable[[], str]) -> Client:
        """Connects to the first local agent in `entries` that responds, and warns of skipped suspended agents.

        If all fail, raises the first refused login, if there was any. Otherwise retries with a longer timeout, and
        raises Hanging for a hung agent, or finally Unreachable with `error_text()`.
        """
        first_refusal: Refused | None = None
        unresponsive: list[RunEntry] = []
        for entry in entries:
            if unresponsive and is_stopped(entry):
                logger.debug("local agent %s: skipped, because it is still suspended", entry.name)
                unresponsive.append(entry)
                continue
            try:
                client = await attach_entry(self.home, entry, self.operator_key)
            except Refused as error:
                logger.debug("local agent %s: login refused (%s)", entry.name, error.code)
                first_refusal = first_refusal or error
            except (Unreachable, RemoteError) as error:
                logger.debug("local agent %s: skipped: %s", entry.name, error)
                unresponsive.append(entry)
            else:
                for suspended in filter(is_stopped, unresponsive):
                    self.print_line(hanging_text(suspended))
                return client
        if first_refusal is not None:
            raise first_refusal

        hang_results = await asyncio.gather(*(asyncio.to_thread(is_hanging, entry) for entry in unresponsive))
        for entry, is_hung in zip(unresponsive, hang_results, strict=True):
            if is_hung:
                raise Hanging(self.home, entry)
            logger.debug("local agent %s: not hung, so the host may be busy; retrying", entry.name)
            with log_and_ignore(logger, "the second login attempt", Unreachable, RemoteError):
                return await attach_entry(self.home, entry, self.operator_key, BUSY_TIMEOUT_S)
        raise Unreachable(error_text())

    async def _attach_non_local(self, mesh: str | None) -> Client | None:
        """Connects to this host's system-wide agent or to a remote agent. Returns None if neither is found."""
        home = self.home
        # A user without any configuration may be logged in to a managed host, as a member of the agent's group.
        is_unconfigured = mesh is None and not home.meshes() and not KnownAgents(home).addresses()
        if is_unconfigured and (client := await attach_to_host()) is not None:
            return client
        relay = None if mesh is None else MeshRelay(home, self.operator_key, mesh, self.relays)
        client = await attach_nearby(home, mesh, self.operator_key, self.print_line, relay, self.on_greeting)
        return None if client is None else await self._prefer_this_version(client)

    async def _switch_if_cut_off(self, client: Client) -> Client:
        """Switches to a remote host if the local agent can't reach any host, as on a laptop in another network.

        If no host responds, returns `client`, which is marked read-only unless its agent still lists a running host.
        """
        try:
            if await reaches_a_host(client):
                return client
            logger.debug("local agent %s reaches no host; connecting to a host instead", client.name)
            hosts = KnownHosts(self.home).of(client.mesh)
            host = await attach_any(self.home, hosts, self.operator_key, {client.mesh})
        except QuarterdeckError as error:
            logger.debug("staying with local agent %s: %s", client.name, error)
            with log_and_ignore(logger, "listing the hosts", QuarterdeckError):
                # A host that the agent lists as running may only be slow.
                lists_running_host = any(row.is_host and row.is_up for row in await client.nodes(client.mesh))
                client.read_only_reason = "" if lists_running_host else str(error)
            return client
        await client.close()
        return host

    async def _prefer_this_version(self, client: Client) -> Client:
        """Replaces a client whose agent runs another version with a client of an upgraded host, if one responds.

        The old agent may be unable to parse the active spec, and would then wrongly report that everything is healthy.
        """
        if runs_this_version(client.hello):
            return client
        try:
            upgraded = await self._attach_upgraded_host(client)
        except QuarterdeckError as error:
            logger.debug(
                "agent %s runs another version, but no upgraded host responds: %s", client.name, error
            )
            return client
        if upgraded is None:
            return client
        logger.debug("switching from agent %s to %s, which runs this version", client.name, upgraded.name)
        await client.close()
        return upgraded

    async def _attach_upgraded_host(self, client: Client) -> Client | None:
        """Connects to a host that runs this version and accepts admin commands. Returns None if none is known."""
        ids = {
            row.id
            for row in await client.nodes(client.mesh)
            if row.is_host and row.is_up and row.max_role in (None, ADMIN) and runs_this_version(row.data)
        }
        if entries := [entry for entry in self.home.running() if entry.id in ids]:
            return await attach_entry(self.home, entries[0], self.operator_key)
        if hosts := [host for host in KnownHosts(self.home).of(client.mesh) if host.id in ids]:
            return await attach_any(self.home, hosts, self.operator_key, {client.mesh})
        return None


def _require_joined(home: Home, mesh: str) -> None:
    """Raises Refused `unknown_mesh` unless this machine has the key of `mesh`."""
    joined = home.meshes()
    if mesh in joined:
        return
    advice = f"this machine has {', '.join(joined)}" if joined else f"create it with `qd init --mesh {mesh}`"
    raise Refused("unknown_mesh", f"mesh {mesh}: not known here; {advice}")


async def reaches_a_host(client: Client) -> bool:
    """Returns True if the client's agent is a managed host itself, or gets a response from such a host.

    The member list isn't proof enough: it also has hosts that were just lost, and hosts whose packets pass in only
    one direction.
    """
    hosts = [row.id for row in await client.nodes(client.mesh) if row.is_host and row.is_up]
    return client.id in hosts or await any_node_responds(client, hosts, PROBE_TIMEOUT_S)


async def any_node_responds(client: Client, nodes: Sequence[str], timeout_s: float) -> bool:
    """Probes up to NODES_PROBED of `nodes` through the client's agent. Returns True if any responds in time."""
    probes = [asyncio.create_task(client.challenge(node)) for node in nodes[:NODES_PROBED]]
    try:
        with log_and_ignore(logger, "waiting for the probes", TimeoutError):
            for probe in asyncio.as_completed(probes, timeout=timeout_s):
                with log_and_ignore(logger, "probing a node", QuarterdeckError):
                    await probe
                    return True
        return False
    finally:
        await cancel_all(probes)


def _no_response_text(home: Home, entries: Sequence[RunEntry], mesh: str | None) -> str:
    if entries:
        return f"{len(entries)} agents run on this machine, but none responded within {LOCAL_TIMEOUT_S:g} s; see `qd doctor`"
    suggested_mesh = mesh or next(iter(home.meshes()), None)
    start = f"start one with `{start_command(suggested_mesh)}`"
    return no_agent_text(home, f"add a host with `qd deploy HOST`, or {start}")


def start_command(mesh: str | None) -> str:
    """Returns the command to suggest for starting a local agent.

    For an existing mesh it uses `--kind console`, because any other kind of node would be given daemons to run.
    """
    return "qd agent --mesh MESH" if mesh is None else f"qd agent --mesh {mesh} --kind console"


def no_agent_text(home: Home, start: str) -> str:
    """Returns the error message for a configuration folder without a running agent.

    The message says how to reach any other agent on this machine. `start` is the advice on how to start an agent.
    """
    pid = starting_agent(home)
    if pid is not None:
        return f"the agent on this machine (process {pid}) is still starting; try again in a moment"
    if home == deployed_home():
        return (
            f"this host's agent is not running; `{service_command('journalctl', '-u')}` shows why, and "
            f"`{service_command('systemctl', 'start')}` starts it. `qd deploy` from your own machine repairs its files"
        )

    others = other_agents(home)
    if not others and not home.meshes():
        return (
            f"no mesh keys in {home.config}, and no agent runs on this machine; if you already have hosts, "
            f"restore that folder from a backup. Otherwise {start}"
        )
    if not others:
        return f"no agent runs on this machine; {start}"

    other = others[0]
    if SOCKETS.is_dir() and not os.access(SOCKETS, os.X_OK):
        user = getpass.getuser()
        return f"{other}, and this user has no access to it; run `usermod -aG {GROUP} {user}` as root, then log in again"
    advice = f"reach it with {other.options}" if other.options else f"run this as {other.user}"
    return f"no agent runs for this configuration folder, but {other}; {advice}, or {start}"
