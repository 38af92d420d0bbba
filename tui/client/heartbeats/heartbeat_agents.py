"""Finds the agents on this host, and delivers the job reports of `qd heartbeat` to them."""

import contextlib
import grp
import logging
import os
import re
import socket
import sys
from pathlib import Path
from typing import Literal, NamedTuple

import msgspec

from agent.system.files.file_access import allow_reading
from agent.system.files.folder_owner import acting_as, agent_owner_of
from agent.system.files.small_files import make_folder, write_file
from agent.system.home import Home
from agent.system.home.heartbeat_spool import (
    IN_USE,
    REPORT_MAX_BYTES,
    SPOOL,
    SYSTEM_FOLDER,
    Report,
    ReportResponse,
    heartbeat_folder,
    socket_path,
)
from agent.system.home.host_home import GROUP, USER_HOME
from agent.system.home.last_options import LastOptions
from agent.system.install.systemd_unit import CODE, HOME
from discovery.error_log import log_and_ignore
from tui.exit_codes import FAILED, NOT_AUTHORISED, UNREACHABLE, USAGE, Fail

logger = logging.getLogger(__name__)

RESPONSE_TIMEOUT_S = 2.0
"""Timeout for an agent to acknowledge a report. Limits how long a hung agent can delay the monitored job."""
NAME = re.compile(r"[^/\0.][^/\0]{0,127}")
"""Matches heartbeat names that are safe in a file name. Only the agent checks whether the heartbeat is configured."""


class Agent(NamedTuple):
    """An agent on this host, with the folder in which it receives heartbeat reports."""

    mesh: str
    node: str
    folder: Path
    home: Home | None
    """The agent's configuration and state folder. None for the system-wide agent if the current user isn't root."""

    @property
    def has_no_heartbeats(self) -> bool:
        """True if the agent is running and has no heartbeats configured.

        False for a stopped agent, whose configuration may be out of date.
        """
        running = self.home.running() if self.home else []
        return any(entry.mesh == self.mesh for entry in running) and not (self.folder / IN_USE).exists()


def find_agents(home: str | None, mesh: str | None, node: str | None) -> list[Agent]:
    """Returns the agents on this host to which the current user may send heartbeat reports.

    `home` (a configuration folder), `mesh` and `node` each narrow the search if set. If any matching agent already has
    a folder for heartbeat reports, the agents without such a folder are omitted.
    """
    by_folder: dict[Path, Agent] = {}
    homes = [Home.open(home)] if home else _candidate_homes()
    for candidate in homes:
        with acting_as(agent_owner_of(candidate.state)):
            for agent in _agents_in(candidate):
                by_folder[agent.folder] = agent
    if not home or home == HOME:
        # Only root can read the system agent's home. Other users find that agent by its heartbeat folder.
        with log_and_ignore(logger, "listing the system agents", OSError):
            for folder in sorted(SYSTEM_FOLDER.glob("*/*")):
                by_folder.setdefault(folder, Agent(folder.parent.name, folder.name, folder, None))

    matching = [
        agent for agent in by_folder.values() if mesh in (None, agent.mesh) and node in (None, agent.node)
    ]
    with_heartbeat_folder = [agent for agent in matching if agent.folder.is_dir()]
    return with_heartbeat_folder or matching


def _agents_in(home: Home) -> list[Agent]:
    """Returns the agents with a readable state folder in `home`, except for console nodes, which accept no reports."""
    agents = []
    with log_and_ignore(logger, "listing the agents of a home", OSError):
        for key_file in sorted(home.state.glob("*/*/identity_ed25519")):
            node_dir = key_file.parent
            kind = LastOptions.read(node_dir).kind or node_dir.name
            if kind != "console":
                agents.append(
                    Agent(node_dir.parent.name, node_dir.name, heartbeat_folder(home, node_dir), home)
                )
    return agents


def _candidate_homes() -> list[Home]:
    """Returns the configuration folders to search for agents.

    Another user's folder is included only if this `qd` program is installed there. Otherwise any user could pose as
    an agent, and read the output of root's jobs.
    """
    install_pattern = str(Path(USER_HOME).parent)
    folders = [Path(HOME)]
    for parent in Path(sys.prefix).parents:
        if parent.match(install_pattern):
            folders.append(parent / "home")

    with contextlib.suppress(RuntimeError):  # a user without a home directory
        return [*map(Home.open, [*folders, Path.home() / USER_HOME]), Home.open(None)]
    return list(map(Home.open, folders))


def deliver(report: Report, agents: list[Agent]) -> Fail | None:
    """Sends a heartbeat report to each agent. Returns None on success, otherwise the error to show.

    Success means that an agent accepted the report, or that it was spooled: saved to disk for an agent to read later.
    """
    if not NAME.fullmatch(report.name):
        return _unknown_name_error(report.name)
    outcomes = []
    for agent in agents:
        with acting_as(agent_owner_of(agent.folder)):
            outcomes.append(_deliver_to_agent(report, agent))
    if "accepted" in outcomes:
        return None

    errors = [outcome for outcome in outcomes if isinstance(outcome, Fail)]
    unknown_name_errors = [error for error in errors if error.status == USAGE]
    other_errors = [error for error in errors if error.status != USAGE]
    # Spooling for a stopped agent must not hide that a running agent doesn't know the name.
    if "spooled" in outcomes and not unknown_name_errors:
        return None
    if other_errors:
        return other_errors[0]
    if unknown_name_errors:
        return unknown_name_errors[0]
    return _no_agent_error(report.name)


def _deliver_to_agent(report: Report, agent: Agent) -> Fail | Literal["accepted", "spooled"]:
    """Writes a report to an agent's spool folder, then sends it to the agent's socket. Returns the outcome or the error."""
    if agent.has_no_heartbeats:
        return _unknown_name_error(report.name)

    data = msgspec.json.encode(report) + b"\n"
    # The report of a job's start must not delay the job, so it waits neither for the disk nor for the agent.
    has_job_ended = report.ended_at_ms is not None
    spool_error: OSError | None = None
    try:
        _spool(agent.folder / SPOOL / report.file_name, data, durable=has_job_ended)
    except OSError as error:
        logger.debug("agent %s: the report can't be spooled (%s)", agent.node, type(error).__name__)
        spool_error = error

    response = _send(agent.folder, data, RESPONSE_TIMEOUT_S if has_job_ended else 0.0)
    if response is not None:
        if not response.code:
            return "accepted"
        if response.code == "unknown":
            return Fail(USAGE, f"heartbeat {report.name}: {response.sentence}")
        return Fail(
            NOT_AUTHORISED, f"heartbeat {report.name}: {response.sentence}; change its `on` in the spec"
        )

    if spool_error is None:
        return "spooled"
    if isinstance(spool_error, PermissionError):
        return _not_authorised_error(report.name)
    reason = f"no agent responds, and the report can't be queued in {agent.folder}: {spool_error.strerror}"
    return Fail(FAILED, f"heartbeat {report.name}: {reason}; see `qd doctor`")


def _spool(path: Path, data: bytes, *, durable: bool) -> None:
    """Writes a report file that the agent, which owns the folder, can read. Creates missing folders."""
    make_folder(path.parent)
    write_file(path, data, durable=durable, shared=True)
    agent_uid = path.parent.stat().st_uid
    is_group_member = os.geteuid() not in (0, agent_uid)
    if is_group_member and agent_uid != 0:
        with contextlib.suppress(FileNotFoundError):  # The agent has just emptied the spool.
            allow_reading(path, agent_uid)


def _send(folder: Path, data: bytes, timeout_s: float) -> ReportResponse | None:
    try:
        with socket_path(folder) as path, socket.socket(socket.AF_UNIX) as connection:
            connection.settimeout(timeout_s)
            connection.connect(path)
            connection.sendall(data)
            return msgspec.json.decode(connection.recv(REPORT_MAX_BYTES), type=ReportResponse)
    except (OSError, msgspec.MsgspecError) as error:
        logger.debug("no response to the report (%s)", type(error).__name__)
        return None


def _unknown_name_error(name: str) -> Fail:
    return Fail(USAGE, f"heartbeat {name[:64]}: the spec has no heartbeat of this name; see `qd checks`")


def _not_authorised_error(name: str) -> Fail:
    return Fail(
        NOT_AUTHORISED,
        f"heartbeat {name}: only root, the agent's user and the group {GROUP} may report; "
        f"as root, run `usermod -aG {GROUP} USER`",
    )


def _no_agent_error(name: str) -> Fail:
    """Returns the error to show when no agent was found to receive the heartbeat `name`.

    Until a heartbeat is configured, only root can find the system-wide agent. So if that agent is installed, other
    users get an error about an unknown name or a missing permission, instead of a missing agent.
    """
    if os.geteuid() != 0 and Path(CODE, "current").is_symlink():
        with contextlib.suppress(KeyError):
            if grp.getgrnam(GROUP).gr_gid in (os.getegid(), *os.getgroups()):
                return _unknown_name_error(name)
        return _not_authorised_error(name)
    return Fail(
        UNREACHABLE, f"heartbeat {name}: no agent of this host was found; add the host with `qd deploy`"
    )
