"""One host of `qd deploy` or `qd undeploy`: its properties, and the steps that are carried out there."""

from __future__ import annotations

import re
import secrets
import shlex
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any, TypeVar

from agent.process.systemd_unit import UnitPaths, unit_text
from tui.deploy.host_facts import (
    SYSTEM_CODE,
    USER_CODE,
    Installed,
    NodeRow,
    OtherAgent,
    Record,
    home_of_other,
    version_number,
)
from tui.deploy.host_scripts import LOOK, MAY_SUDO, NOTHING, Facts, read_facts, unpack_script
from tui.deploy.packages import Bundle
from tui.deploy.platform import Platform
from tui.deploy.python_archive import HostPython
from tui.deploy.service_choice import Request, has_user_agent, means_system
from tui.deploy.ssh_login import ConnectionLost, HostError, PasswordRefused, Ssh

PROGRAMS = {"qd": "tui.cli", "quarterdeck": "tui.cli", "qd-agent": "agent.cli"}
SYSTEM_UNITS = "/etc/systemd/system"
GIVE_PASSWORD = "run the command on a terminal, or with --sudo-password-file FILE"
UNNAMED = ("", "localhost", "(none)")
"""Names of hosts to which nobody gave one, without a domain."""
LOGINS_AGAIN = 4
T = TypeVar("T")


@dataclass(frozen=True)
class Settings:
    """The settings of the agent on a host."""

    mesh: str
    name: str
    kind: str
    tags: Mapping[str, str] = field(default_factory=dict)
    max_role: str | None = None
    """None keeps what the host has. It goes into the host's config.toml, where the host's own admin would look for it."""
    bind: str | None = None
    """Like `max_role`."""
    metrics: str | None = None
    """Like `max_role`; an empty text removes the setting."""

    def arguments(self) -> list[str]:
        tags = [word for key, value in self.tags.items() for word in ("--tag", f"{key}={value}")]
        return ["--mesh", self.mesh, "--kind", self.kind, "--name", self.name, *tags]


def agent_text(agent: OtherAgent) -> str:
    """Returns an agent that was found on a host in words, such as `node web-1 of lab`."""
    what = f"node {agent['node']}" if agent["node"] else "an agent"
    return what + (f" of {agent['mesh']}" if agent["mesh"] else "")


class DeployHost:
    """One host with an open login. Every step can be repeated; it changes nothing if there is nothing to change."""

    def __init__(self, name: str, ssh: Ssh, facts: Facts, request: Request) -> None:
        self.name = name
        """The host as typed, without the user."""
        self.facts = facts
        self.stand: Installed
        self.python: HostPython | None = None
        """The Python that its agent runs on after this command."""
        self.runner: str | None = (facts["python"] or facts["brought"] or {}).get("path")
        """The Python there that carries out the steps, if there is one."""
        self.ssh = ssh
        self._request = request
        system = means_system(facts, request)
        self.needs_password = system and facts["sudo_asks"]
        """True until sudo has accepted a password. Nothing can be done there before."""
        own = f"{facts['folder']}/{USER_CODE}"
        self.place = UnitPaths(SYSTEM_CODE) if system else UnitPaths(own, f"{own}/home", user=True)
        self._units = SYSTEM_UNITS
        if not system:
            self._units = f"{facts['folder']}/.config/systemd/user" if facts["manager"] else ""

    @classmethod
    async def met(cls, name: str, ssh: Ssh, request: Request) -> DeployHost:
        """Finds the place of the host's agent. HostError if no agent can run there, or none can be changed."""
        facts = read_facts(await ssh.script(LOOK))
        ssh.sudo.needs_terminal = facts["sudo_needs_tty"]
        in_doubt = facts["sudo_asks"] and not facts["admin"] and means_system(facts, request)
        if in_doubt and (await ssh.script(MAY_SUDO))["done"] == "no":
            facts["sudo_asks"] = facts["sudo_needs_tty"] = False
        host = cls(name, ssh, facts, request)
        if not host.place.user and not facts["systemd"]:
            raise HostError(
                f"{facts['os']}: has no systemd; start qd-agent there with its own service manager"
            )
        if host.place.user and facts["home_of"]:
            raise HostError(home_of_other(facts["home_of"], host.place.code))
        if host.needs_password and not request.has_password:
            raise HostError(f"its agent is a system service, and sudo asks for a password; {GIVE_PASSWORD}")
        return host

    async def unlock(self, password: bytes) -> bool:
        """Returns True if sudo accepts the password, which all further steps then use."""
        self.ssh.sudo.password = password
        try:
            await self.ssh.script(NOTHING, sudo=True)
        except PasswordRefused:
            return False
        self.needs_password = False
        return True

    async def inspect(self) -> None:
        """Learns what is installed there."""
        self.stand = await self._order("stand") if self.runner else self._stand_without_python()

    # --- what it is

    @property
    def hostname(self) -> str:
        """Returns the host's own name. For one that has none, such as `localhost`, the name or address that was typed."""
        own = str(self.facts["hostname"])
        if own.partition(".")[0] not in UNNAMED:
            return own
        is_address = ":" in self.name or self.name.replace(".", "").isdigit()
        return "ip-" + re.sub("[.:%]", "-", self.name) if is_address else self.name

    @property
    def sudo_obstacle(self) -> str:
        """Returns why the agent is a user's although nobody asked for that, and how to get a system service; else an empty
        string."""
        facts = self.facts
        if not self.place.user or self._request.user_service or has_user_agent(facts):
            return ""
        if facts["sudo_asks"]:
            return f"sudo asks for a password; for a system service, {GIVE_PASSWORD}"
        why = f"{facts['user']} can't use sudo there"
        if facts["sudo_needs_tty"]:
            why = "sudo needs a terminal there (requiretty), and the program `script` is missing"
        return f"{why}; for a system service, log in as root"

    @property
    def ends_with_login(self) -> bool:
        """Returns True if systemd would stop the agent when its user's last login ends."""
        return self.place.user and bool(self._units) and not self.facts["linger"]

    @property
    def is_new(self) -> bool:
        """Returns True if the host's node has to be made: none has run there, or its keys and state are lost."""
        return self.stand["version"] is None or self.stand["blank"] or not (self.record or {}).get("row")

    @property
    def machine(self) -> Platform:
        """Returns the platform that its packages have to fit."""
        assert self.python is not None
        name, (major, minor) = self.facts["libc"]
        return Platform(self.python.version, self.facts["machine"], (name, major, minor))

    @property
    def runs_on_own_python(self) -> bool:
        """Returns True if its agent runs on the Python of the host's system, which an upgrade of the system replaces."""
        record = self.record or {}
        return bool(record.get("row")) and not (record.get("python") or {}).get("bundled")

    def brought_python(self) -> HostPython | None:
        """Returns the Python that an earlier deployment has brought for its agent, if it is still there."""
        found = (self.record or {}).get("python") or {}
        if not found.get("bundled"):
            return None
        python = HostPython(found["number"], found["path"], True)
        return python if self._has(python) else None

    def _has(self, python: HostPython) -> bool:
        return python.name in self.facts["pythons"]["user" if self.place.user else "system"]

    @property
    def record(self) -> Record | None:
        """Returns the record of an earlier deployment."""
        return self.stand["record"]

    @property
    def node(self) -> str | None:
        """Returns the id of the host's node, if one has run there. That of a refused copy belongs to its original."""
        row = self.stand.get("row") or (self.record or {}).get("row")
        return row["id"] if row and not self.stand.get("copy") else None

    @property
    def original(self) -> str | None:
        """Returns the id of the node whose key this host has, if it was refused as a copy."""
        row = (self.record or {}).get("row")
        return row["id"] if row and self.stand["copy"] else None

    @property
    def number(self) -> str | None:
        """Returns the version that runs there."""
        version = self.stand["version"]
        return version and version_number(version)

    def other_records(self) -> list[Record]:
        """Returns the record of the host's other agent, the system's or the user's, if the login can read one."""
        found = self.facts["deployed"]["system" if self.place.user else "user"]
        return [found] if found else []

    def other_nodes(self) -> list[str]:
        """Returns the nodes of other users on this host, such as `node web-1 of lab, which belongs to root`."""
        agents = list(self.stand["others"])
        system = self.facts["deployed"]["system"]
        if self.place.user and system:  # also if it doesn't run
            agents = [agent for agent in agents if agent["user"] != "root" or not agent["deployed"]]
            agents.insert(
                0, {"user": "root", "node": system.get("name"), "mesh": system.get("mesh"), "deployed": True}
            )
        return [f"{agent_text(agent)}, which belongs to {agent['user']}" for agent in agents]

    def notes(self) -> list[str]:
        """Returns warnings for the host's admin."""
        user, found = self.facts["user"], []
        if self.python is not None and not self.python.bundled:
            found.append(
                f"the agent runs on the Python of {self.facts['os']}, which an upgrade of the system may replace; "
                f"`qd deploy --python bundled {self.name}` gives it its own"
            )
        if self.place.user and has_user_agent(self.facts) and not self._request.user_service:
            found.append(
                f"the agent stays a service of user {user}, as it was deployed; for a system service, run "
                f"`qd undeploy {user}@{self.name}`, then deploy again as root or as a user with sudo"
            )
        if self._request.user_service and not self.place.user:
            why = "the login is root" if self.facts["root"] else "it was deployed as one"
            found.append(f"the agent is a system service in spite of --user-service, as {why}")
        if self.place.user and not self._units:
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

    def has(self, parcel: Bundle, settings: Settings) -> bool:
        """Returns True if exactly this version runs there, undamaged, with these settings."""
        row = self.stand["row"]
        return (
            not self.missing(parcel)
            and not self.stand["trial"]
            and row is not None
            and row["state"] in ("alive", "degraded", "draining")
            and self.stand["configured"]
            and settings.max_role in (None, row.get("max_role") or "admin")
            and settings.bind in (None, self.stand["bind"] or "::")
            and settings.metrics in (None, self.stand["metrics"] or "")
            and (self.record or {}).get("unit") == self._unit(settings)
        )

    def missing(self, parcel: Bundle) -> list[tuple[str, int]]:
        """Returns what the host has to get for this version, each with its size in bytes."""
        assert self.python is not None
        found = []
        if self.python.archive is not None and not self._has(self.python):
            found.append((f"Python {self.python.number}", self.python.archive.path.stat().st_size))
        if self.stand["version"] != parcel.version or self.stand["damaged"]:
            found.append((f"Quarterdeck {parcel.number}", parcel.archive.stat().st_size))
        return found

    # --- steps

    async def bring_python(self) -> None:
        """Copies the chosen Python to the host, unless it is there."""
        python = self.python
        assert python is not None
        if python.archive is None or self._has(python):
            return
        unzips = self.facts["gzip"]
        script = unpack_script(self.place.code, python.name, unzips)
        await self._to_its_end(
            partial(self.ssh.script, script, python.archive.path, unzip=not unzips, sudo=self._sudo)
        )
        if self.runner is None:
            self.runner = python.path
            self.stand = await self._order("stand")

    async def put(self, parcel: Bundle) -> None:
        """Copies a version to the host, beside the running one."""
        await self._order("put", parcel.archive, version=parcel.version, programs=PROGRAMS)

    async def check_bind(self, parcel: Bundle, bind: str) -> None:
        """Raises HostError if the host has no address for this `bind`."""
        await self._order("check_bind", version=parcel.version, bind=bind)

    async def damaged_keys(self, parcel: Bundle, mesh: str) -> list[str]:
        """Returns the paths of the mesh's keys that are missing or damaged there."""
        return list(await self._order("damaged_keys", version=parcel.version, mesh=mesh))

    async def join(self, parcel: Bundle, mesh: str, bundle: bytes, damaged: Sequence[str] = ()) -> None:
        """Joins the mesh; with `damaged` again, to replace these key files."""
        await self._order("join", bundle + b"\n", version=parcel.version, mesh=mesh, damaged=damaged)

    async def run(self, parcel: Bundle, settings: Settings) -> NodeRow:
        """Starts a version and returns its node's row. HostError if the node isn't alive in time, or an upgrade
        fails its self-test; the version before runs again then."""
        row: NodeRow = await self._order(
            "run",
            attempt=secrets.token_hex(8),
            version=parcel.version,
            unit=self._unit(settings),
            mesh=settings.mesh,
            name=settings.name,
            kind=settings.kind,
            tags=dict(settings.tags),
            max_role=settings.max_role,
            bind=settings.bind,
            metrics=settings.metrics,
        )
        return row

    async def self_test(self) -> None:
        """Has the running agent start a harmless program. HostError if it can't."""
        await self._order("self_test")

    async def leave(self, leaves: bool) -> None:
        """Tells a drain to leave adopted services running, or no longer."""
        await self._order("leave", leaves=leaves)

    async def remove(self) -> bool:
        """Removes everything. Returns True if there was anything."""
        return bool((await self._order("remove"))["there"])

    def _unit(self, settings: Settings) -> str:
        return unit_text(settings.arguments(), self.place)

    def _stand_without_python(self) -> Installed:
        """Returns what is installed as far as that can be known while no Python runs there."""
        where = "user" if self.place.user else "system"
        record = self.facts["deployed"][where]
        return {
            "there": bool(record or self.facts["pythons"][where]),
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
            "others": [],
        }

    @property
    def _sudo(self) -> bool:
        return not self.facts["root"] and not self.place.user

    async def _order(self, do: str, payload: bytes | Path = b"", **more: Any) -> Any:
        if self.runner is None:
            raise HostError(
                f"the Python that its agent ran on is gone; run `qd deploy --python bundled {self.name}` first"
            )
        place = {"code": self.place.code, "home": self.place.home, "user": self.place.user}
        place |= {"folder": self.facts["folder"], "units": self._units}
        place["ssh_port"] = self.facts["ssh_port"]
        python = self.python and self.python.record()
        order = {"do": do, **place, "python": python, **more}
        step = partial(self.ssh.order, order, payload, python=shlex.quote(self.runner), sudo=self._sudo)
        return await (step() if self._request.removes else self._to_its_end(step))

    async def _to_its_end(self, step: Callable[[], Awaitable[T]]) -> T:
        """Repeats a step whose login has ended, because this deploy may have restarted an agent that carries it."""
        for _ in range(LOGINS_AGAIN if self.ssh.has_proxy else 0):
            try:
                return await step()
            except ConnectionLost:
                await self.ssh.reopen()
        return await step()
