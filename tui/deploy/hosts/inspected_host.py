"""The second stage of a host in `qd deploy` or `qd undeploy`: its existing installation has been inspected."""

import logging
import re
from functools import partial

from agent.system.files.folder_owner import AGENT_USER
from discovery.error_log import log_and_ignore
from discovery.errors import QuarterdeckError
from discovery.identity import id_text, node_id, openssh_pub
from tui.deploy.bundle.platform import Platform
from tui.deploy.bundle.python_archive import HostPython
from tui.deploy.hosts.connected_host import GIVE_PASSWORD, ConnectedHost
from tui.deploy.hosts.service_choice import has_user_agent
from tui.deploy.installer.host_facts import Installed, OtherAgent, Record, version_number
from tui.deploy.ssh.host_scripts import unpack_script

logger = logging.getLogger(__name__)

UNNAMED = ("", "localhost", "(none)")
"""Placeholder hostnames (without domain) that indicate that no hostname was configured."""


def agent_text(agent: OtherAgent) -> str:
    """Describes an agent for a message, such as `node web-1 of lab`."""
    label = f"node {agent['node']}" if agent["node"] else "an agent"
    return label + (f" of {agent['mesh']}" if agent["mesh"] else "")


class InspectedHost(ConnectedHost):
    """A connected host together with the state of its Quarterdeck installation. All its operations are idempotent."""

    def __init__(self, connected: ConnectedHost, installed: Installed) -> None:
        super().__init__(connected.task, connected.ssh, connected.facts, connected.request)
        self.installed = installed

    @classmethod
    async def inspect(cls, connected: ConnectedHost) -> InspectedHost:
        """Reads the state of the Quarterdeck installation on a connected host."""
        if connected.runner:
            installed = await connected.order("stand", dry_run=connected.request.is_dry_run)
        else:
            logger.debug("%s: no Python, so the installation is inferred from the probe", connected.name)
            installed = _installed_from_facts(connected)
        host = cls(connected, installed)
        host.task.row |= {"version": host.number, "node": (host.record or {}).get("name")}
        return host

    # --- state

    @property
    def hostname(self) -> str:
        """Returns the hostname. For a placeholder such as `localhost`, derives a name from the ssh destination."""
        own = str(self.facts["hostname"])
        if own.partition(".")[0] not in UNNAMED:
            return own
        is_address = ":" in self.name or self.name.replace(".", "").isdigit()
        return "ip-" + re.sub("[.:%]", "-", self.name) if is_address else self.name

    @property
    def sudo_obstacle(self) -> str:
        """Returns the cause and a fix if the agent must be a user service for lack of sudo; else an empty string."""
        facts = self.facts
        if not self.place.user or self.request.user_service or has_user_agent(facts):
            return ""
        if facts["sudo_asks"]:
            return f"sudo asks for a password; for a system service, {GIVE_PASSWORD}"
        reason = f"{facts['user']} can't use sudo there"
        if facts["sudo_needs_tty"]:
            reason = "sudo needs a terminal there (requiretty), and the program `script` is missing"
        return f"{reason}; for a system service, log in as root"

    @property
    def ends_with_login(self) -> bool:
        """Returns True if systemd would stop the agent when its user's last login ends."""
        return self.place.user and bool(self.units) and not self.facts["linger"]

    @property
    def is_new(self) -> bool:
        """Returns True if the host needs a new node: no agent has run on it, or the agent's keys and state are lost."""
        has_run = self.installed["version"] is not None and (self.record or {}).get("row")
        return not has_run or self.installed["blank"]

    @property
    def lacks_genesis(self) -> bool:
        """Returns True if the host's genesis file, which lists the mesh's initial operators, is missing or empty."""
        return not self.installed["operators"]["genesis"].strip()

    def platform(self, python: tuple[int, int]) -> Platform:
        """Returns the host's platform for selecting wheels, given a Python version."""
        name, (major, minor) = self.facts["libc"]
        return Platform(python, self.facts["machine"], (name, major, minor))

    @property
    def runs_on_system_python(self) -> bool:
        """Returns True if the installed agent uses the system's Python, which an OS upgrade may replace."""
        record = self.record or {}
        return bool(record.get("row")) and not (record.get("python") or {}).get("bundled")

    def installed_bundled_python(self) -> HostPython | None:
        """Returns the Python that an earlier deployment uploaded for the agent; None if it is missing or damaged."""
        found = (self.record or {}).get("python") or {}
        if not found.get("bundled"):
            return None
        python = HostPython(found["number"], found["path"], True)
        return python if self.has_python(python) else None

    def has_python(self, python: HostPython) -> bool:
        return python.name in self.facts["pythons"]["user" if self.place.user else "system"]

    @property
    def record(self) -> Record | None:
        return self.installed["record"]

    @property
    def mesh(self) -> str | None:
        return self.record["mesh"] if self.record else None

    @property
    def node(self) -> str | None:
        """Returns the id of the host's node. None if no node has run, or if the host is a clone with another node's key."""
        row = self.installed.get("row") or (self.record or {}).get("row")
        return row["id"] if row and not self.installed.get("copy") else None

    @property
    def key_id(self) -> str | None:
        """Returns the node id of the host's current key, which `qd rekey` may have replaced. None if the key is lost."""
        row = self.installed["row"]
        if row:
            return row["id"]
        with log_and_ignore(logger, "reading the host's node key", QuarterdeckError, ValueError):
            pub = openssh_pub(self.installed["node_key"])
            return id_text(node_id(pub)) if pub else None
        return None

    @property
    def original(self) -> str | None:
        """Returns the id of the node that this host was cloned from, if the mesh refused the duplicate key."""
        row = (self.record or {}).get("row")
        return row["id"] if row and self.installed["copy"] else None

    @property
    def number(self) -> str | None:
        """Returns the release number that is installed on the host, such as `1.2.0`."""
        version = self.installed["version"]
        return None if version is None else version_number(version)

    def other_records(self) -> list[Record]:
        """Returns the system service's deployment record when deploying a user service, and vice versa, if readable."""
        found = self.facts["deployed"]["system" if self.place.user else "user"]
        return [found] if found else []

    def other_nodes(self) -> list[str]:
        """Returns the nodes of other users on this host, such as `node web-1 of lab, which belongs to root`."""
        agents = list(self.installed["others"])
        system = self.facts["deployed"]["system"]
        if self.place.user and system:
            # Use the record instead of the process list, so that a stopped system service is listed too.
            service = OtherAgent(user="root", node=system.get("name"), mesh=system.get("mesh"), deployed=True)
            rest = [
                each for each in agents if each["user"] not in ("root", AGENT_USER) or not each["deployed"]
            ]
            agents = [service, *rest]
        return [f"{agent_text(agent)}, which belongs to {agent['user']}" for agent in agents]

    def notes(self) -> list[str]:
        """Returns warnings for the host's admin."""
        user = self.facts["user"]
        found = []
        if self.place.user and has_user_agent(self.facts) and not self.request.user_service:
            found.append(
                f"the agent stays a service of user {user}, as it was deployed; for a system service, run "
                f"`qd undeploy {user}@{self.name}`, then deploy again as root or as a user with sudo"
            )
        if self.request.user_service and not self.place.user:
            reason = "the login is root" if self.facts["root"] else "it was deployed as one"
            found.append(f"the agent is a system service despite --user-service, because {reason}")
        if self.place.user and not self.units:
            found.append(
                f"{user} has no systemd user manager there, so the agent doesn't start again when the host is "
                "restarted; to change that, run there as root: apt install libpam-systemd && "
                f"loginctl enable-linger {user}"
            )
        elif self.ends_with_login:
            found.append(
                f"lingering is off for {user}, so the agent stops when {user} logs out; "
                f"to change that, run there as root: loginctl enable-linger {user}"
            )
        return found

    # --- steps

    async def upload_python(self, python: HostPython) -> None:
        """Uploads a Python interpreter, unless the host already has an intact copy."""
        if python.archive is None or self.has_python(python):
            return
        has_gzip = self.facts["gzip"]
        script = unpack_script(self.place.code, python.name, has_gzip)
        await self._with_reconnect(
            partial(self.ssh.script, script, python.archive.path, unzip=not has_gzip, sudo=self._sudo)
        )
        if self.runner is None:
            # The installer can run now, and replaces the state that was inferred without Python.
            self.runner = python.path
            self.installed = await self.order("stand")

    async def self_test(self) -> None:
        """Verifies that the running agent can start a program. Raises HostError otherwise."""
        await self.order("self_test")

    async def leave(self, leaves: bool) -> None:
        """Sets whether the next drain keeps the host's own services running, even if the spec has adopted them."""
        await self.order("leave", leaves=leaves)

    async def mark_drained(self, is_drained: bool) -> None:
        """Records on the host whether it is drained to become read-only. That drain keeps its own services running."""
        await self.order("mark_drained", leaves=is_drained)

    async def remove(self) -> bool:
        """Uninstalls the agent with its code, state and keys. Returns False if nothing was installed."""
        return bool((await self.order("remove"))["there"])


def _installed_from_facts(host: ConnectedHost) -> Installed:
    """Infers the state of the installation from the shell probe, for a host without a Python to run the installer."""
    where = "user" if host.place.user else "system"
    record = host.facts["deployed"][where]
    return {
        "there": bool(record or host.facts["pythons"][where]),
        "record": record,
        "version": record["version"] if record else None,
        "row": None,
        "trial": False,
        "meshes": [record["mesh"]] if record else [],
        "blank": record is None,
        "foreign": False,
        "copy": False,
        "bind": None,
        "metrics": None,
        "configured": False,
        "damaged": "",
        "libraries": "",
        "others": [],
        "operators": {"authorized": "", "own_key": "", "genesis": "", "access": ""},
        "node_key": "",
        "read_only": not host.place.user and host.facts.get("read_only", False),
        "drop_in": "",
        "conversion_obstacle": "",
        "drained": False,
    }
