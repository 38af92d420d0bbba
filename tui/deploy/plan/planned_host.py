"""The fourth stage of a host in `qd deploy`: its Python and Quarterdeck archives are built and ready to install."""

import re
import secrets
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field
from itertools import chain
from pathlib import Path
from typing import Any

import msgspec

from agent.system.install.systemd_unit import read_only_drop_in, unit_text
from tui.deploy.bundle.archives import unpacked_bytes
from tui.deploy.bundle.packages import Bundle
from tui.deploy.bundle.python_archive import HostPython, minor_version
from tui.deploy.hosts.preflight import code_folder_problem, service_folders_problem
from tui.deploy.installer.host_facts import NodeRow
from tui.deploy.join_host import KeyRequest
from tui.deploy.mesh.host_admission import Standing
from tui.deploy.plan.node_settings import NamedHost
from tui.deploy.ssh.ssh_login import HostError, Payload

PROGRAMS = {"qd": "tui.cli", "quarterdeck": "tui.cli", "qd-agent": "agent.cli"}
DISK_OVERHEAD = 1.25
"""Ratio of the disk space that uploaded files take to their size. Most are small, and each fills whole blocks."""


@dataclass(frozen=True)
class PlannedHost(NamedHost):
    """A host's deployment plan: the settings, Python and Quarterdeck archives to install, and the install steps."""

    python: HostPython
    bundle: Bundle
    standing: Standing | None = field(default_factory=Standing)
    """None if that can be decided only after the upgrade."""
    secrets: bool = True
    """True if the host may hold all secrets after the deployment."""
    is_right_open: bool = False
    """True if the host keeps its secrets only until a later deployment decides."""
    had_secrets: bool | None = None
    """The same before the deployment. None for a new host."""
    secrets_effects: Sequence[str] = ()
    """Descriptions of what the loss of the secrets changes."""
    unwatched: Sequence[str] = ()
    """Descriptions of what the agent no longer sees once the host is read-only."""
    adopted: Sequence[str] = ()
    """The daemons whose adopted unit or container then exists only on read-only hosts."""

    # --- the plan

    @property
    def is_read_only(self) -> bool:
        """True if the agent is read-only after the deployment."""
        wanted = self.settings.read_only
        return self.host.installed["read_only"] if wanted is None else wanted

    @property
    def changes_mode(self) -> bool:
        """True if the host switches between root and read-only mode, or is a new read-only host."""
        return self.is_read_only != self.host.installed["read_only"]

    @property
    def changes_release(self) -> bool:
        return not self.host.is_new and self.host.number != self.bundle.number

    @property
    def changes_secrets(self) -> bool:
        return self.had_secrets not in (None, self.secrets)

    @property
    def problem(self) -> str:
        """Returns why an existing host has to be admitted again; else an empty string."""
        return self.standing.problem if self.standing else ""

    @property
    def joins(self) -> bool:
        """True if the host has to be admitted before its agent starts."""
        return self.host.is_new or bool(self.problem)

    def unchanged_row(self) -> NodeRow | None:
        """Returns the node's status if the host already runs the planned version and settings, undamaged; else None."""
        installed = self.host.installed
        row = installed["row"]
        if self._missing() or installed["trial"] or installed["drained"] or self.problem:
            return None
        if row is None or row["state"] not in ("alive", "degraded", "draining"):
            return None
        return row if self._has_planned_settings(row) else None

    def _has_planned_settings(self, row: NodeRow) -> bool:
        installed = self.host.installed
        settings = self.settings
        # A planned value of None keeps the host's setting. An unset setting is compared by its default.
        return (
            installed["configured"]
            and settings.max_role in (None, row.get("max_role") or "admin")
            and settings.bind in (None, installed["bind"] or "::")
            and settings.metrics in (None, installed["metrics"] or "")
            and (self.host.record or {}).get("unit") == self._unit()
            and not self.changes_mode
            and installed["drop_in"] == (self._drop_in() if self.is_read_only else "")
        )

    def plan_text(self) -> str:
        """Describes the planned change and uploads for the operator."""
        parts = (
            self._change_text(),
            self.rename_text(),
            self.problem,
            self.python_text(),
            self.copy_text(),
            self._mode_text(),
            self._adopted_text(),
            self.secrets_text(),
        )
        return "; ".join(filter(None, parts))

    def rename_text(self) -> str:
        if not self.new_name:
            return ""
        return (
            f"will be renamed to {self.new_name}, which restarts its agent and daemons, and keeps its history"
        )

    def python_text(self) -> str:
        """Describes the agent's move to another minor version of Python, or between the system's and its own."""
        before = (self.host.record or {}).get("python") or {}
        if self.host.is_new or "number" not in before:
            return ""
        was_bundled = before.get("bundled", False)
        if (minor_version(before["number"]), was_bundled) == (self.python.version, self.python.bundled):
            return ""
        owners = {True: "its own", False: "the system's"}
        return (
            f"moves from {owners[was_bundled]} Python {before['number']} "
            f"to {owners[self.python.bundled]} Python {self.python.number}"
        )

    def _mode_text(self) -> str:
        """Describes the mode of a new or read-only system service, or the effects of a conversion."""
        if self.host.place.user:
            return ""
        if self.host.is_new and self.is_read_only:
            return "the agent is read-only (--no-read-only runs it as root, for commands and patches)"
        if self.host.is_new:
            return "the agent runs as root (--read-only only monitors, without root)"
        if not self.changes_mode:
            return "stays read-only" if self.is_read_only else ""
        if self.is_read_only:
            return (
                "becomes read-only, so its daemons are drained, and command checks and patch windows skip it; "
                f"unwatched from then on: {', '.join(self.unwatched)}"
            )
        return "stops being read-only and runs as root; manual changes to its configuration are set aside"

    def _adopted_text(self) -> str:
        if not self.adopted:
            return ""
        return (
            f"remove {', '.join(self.adopted)} from the spec, because an adopted service that only read-only hosts "
            "have raises an alert"
        )

    def secrets_text(self) -> str:
        """Describes which secrets the host gets or deletes. Empty if it holds all secrets and that doesn't change."""
        if self.secrets:
            return "gets all secrets" if self.changes_secrets else ""
        verb = "deletes all secrets except" if self.changes_secrets else "holds only"
        kept = "the contacts, the ping tokens and the secrets of checks and daemons that name it"
        text = f"{verb} {kept} (--secrets gives it all)"
        return "; ".join((text, *self.secrets_effects))

    def _change_text(self) -> str:
        host = self.host
        system = f"{host.facts['os']}, {host.platform(self.python.version)}"
        if host.is_new:
            return self._new_node_text(system)
        if self.new_name and self.unchanged_row():
            return f"{system}: node {self.settings.name}"
        is_same_version = host.installed["version"] == self.bundle.version
        lacks_drop_in = host.installed["read_only"] and not host.installed["drop_in"]
        is_broken = bool(self._missing() or self.problem) or not host.installed["row"] or lacks_drop_in
        verb = "repaired" if is_same_version and is_broken else "upgraded"
        if is_same_version and self.changes_mode:
            verb = "converted"
        return f"{system}: node {self.settings.name} has version {host.number} and will be {verb}"

    def _new_node_text(self, system: str) -> str:
        host = self.host
        settings = self.settings
        service = f"a service of user {host.facts['user']}" if host.place.user else "a system service"
        if host.sudo_obstacle:
            service += f", because {host.sudo_obstacle}"
        kind = "" if settings.kind == "compute" else f", of kind {settings.kind}"
        plan = f"{system}: will become node {settings.name} of {settings.mesh}{kind}, as {service}"
        if self.former and host.installed["blank"]:
            plan += f". It replaces the former {settings.name}, with its kind and tags"
        others = ", and ".join(host.other_nodes())
        return f"{plan}. It will be an additional node alongside {others}" if others else plan

    def copy_text(self) -> str:
        """Describes the archives to upload and their total size. Returns an empty string if no upload is needed."""
        missing = self._missing()
        size = sum(path.stat().st_size for path in chain(*missing.values()))
        return f"gets {' and '.join(missing)} ({size / 1e6:.0f} MB)" if missing else ""

    def copy_problem(self) -> str:
        """Returns why the host can't install the planned uploads, such as a full disk; else an empty string."""
        host = self.host
        archives = [*chain(*self._missing().values())]
        if not archives:
            return ""
        if self.python.archive and self.python.archive.path in archives and host.facts.get("lacks_tar"):
            return "tar is missing there, and is needed to unpack Python; install the package tar"
        needed_bytes = round(DISK_OVERHEAD * sum(map(unpacked_bytes, archives)))
        problem = code_folder_problem(host.facts, host.place.code, needed_bytes, as_user=host.place.user)
        if not problem and host.is_new and not host.place.user:
            return service_folders_problem(host.facts)
        return problem

    def _missing(self) -> dict[str, list[Path]]:
        """Returns the archives to upload, keyed by a display name such as `Python 3.15.1`."""
        found = {}
        if self.python.archive is not None and not self.host.has_python(self.python):
            found[f"Python {self.python.number}"] = [self.python.archive.path]
        if self.host.installed["version"] != self.bundle.version or self.host.installed["damaged"]:
            found[f"Quarterdeck {self.bundle.number}"] = self._archives()
        return found

    def _has_libraries(self) -> bool:
        return (
            self.host.installed["libraries"] == self.bundle.libraries and not self.host.installed["damaged"]
        )

    def _archives(self) -> list[Path]:
        bundle = self.bundle
        return [bundle.own_archive] if self._has_libraries() else [bundle.own_archive, bundle.library_archive]

    def notes(self) -> list[str]:
        """Returns warnings for the host's admin."""
        if self.python.bundled:
            return self.host.notes()
        warning = (
            f"the agent runs on the Python of {self.host.facts['os']}, which an upgrade of the system may replace; "
            f"`qd deploy --python bundled {self.host.name}` gives it its own"
        )
        return [warning, *self.host.notes()]

    # --- steps

    async def put(self) -> None:
        """Uploads and unpacks the planned version, without affecting the running version."""
        shared = self.bundle.libraries if self._has_libraries() else ""
        await self._order(
            "put", self._archives(), runner=self.python.path, programs=PROGRAMS, shared_libraries=shared
        )

    async def check_bind(self) -> None:
        """Raises HostError if no address of the host matches `--bind`."""
        if self.settings.bind is not None:
            await self._order("check_bind", bind=self.settings.bind)

    async def damaged_keys(self) -> list[str]:
        """Returns the paths of the mesh keys that are missing or damaged on the host."""
        return list(await self._order("damaged_keys", mesh=self.settings.mesh))

    async def node_key(self, mesh_pub: bytes, removed: Collection[str]) -> bytes:
        """Returns the host's node key. The host creates a new key if it has none, or if the key's id is in `removed`."""
        request = msgspec.json.encode(KeyRequest(mesh_pub, sorted(removed))) + b"\n"
        key = await self._order("node_key", request, mesh=self.settings.mesh, name=self.settings.name)
        if not isinstance(key, str) or not re.fullmatch("[0-9a-f]{64}", key):
            raise HostError("didn't report a node key; run `qd undeploy`, and deploy it again")
        return bytes.fromhex(key)

    async def join(self, bundle: bytes, damaged: Sequence[str] = (), node: str = "") -> None:
        """Stores the mesh's keys (`bundle`) on the host, replacing the `damaged` files. `node` is a newly admitted id."""
        replaces_key = bool(node and self.standing and self.standing.replaces_key)
        await self._order(
            "join",
            bundle + b"\n",
            mesh=self.settings.mesh,
            damaged=damaged,
            replaces_key=replaces_key,
            node=node,
        )

    async def run(self, trusted: str = "") -> NodeRow:
        """Starts the planned version and returns the node's status.

        Raises HostError if the node isn't alive in time, or an upgrade fails its self-test. A failed upgrade is rolled
        back. `trusted` is the result of `Admissions.trusted_access`, for a read-only host that becomes a root host.
        """
        settings = {**vars(self.settings), "drop_in": self._drop_in(), "trusted": trusted}
        row: NodeRow = await self._order("run", attempt=secrets.token_hex(8), unit=self._unit(), **settings)
        return row

    async def rename(self) -> NodeRow:
        """Restarts the agent under the name in the settings, and returns the node's status."""
        row: NodeRow = await self._order(
            "rename", name=self.settings.name, unit=self._unit(), drop_in=self._drop_in()
        )
        return row

    def _unit(self) -> str:
        return unit_text(self.settings.arguments(), self.host.place)

    def _drop_in(self) -> str:
        return read_only_drop_in(self.settings.arguments(), self.host.place)

    async def _order(self, do: str, payload: Payload = b"", **more: Any) -> Any:
        return await self.host.order(
            do, payload, python=self.python.record(), version=self.bundle.version, **more
        )
