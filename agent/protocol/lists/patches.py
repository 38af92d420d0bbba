"""The list of the upgrades that are pending on hosts."""

from collections.abc import Sequence
from typing import Annotated

import msgspec

from agent.protocol.lists.list_spec import Doc, Listed, ListSpec, Mesh, Node, NodeId
from discovery.wording import some_names


class Package(msgspec.Struct, frozen=True, rename={"before": "from"}):
    """A pending package upgrade. `before` is the installed version, or None for a new package."""

    name: str
    before: str | None
    to: str
    security: bool

    def __str__(self) -> str:
        return f"{self.name} {self.before} → {self.to}" if self.before else f"{self.name} {self.to} (new)"


class PlannedRestart(msgspec.Struct, frozen=True):
    """A systemd unit that will need a restart, because the pending upgrades replace its code."""

    unit: str
    security: bool
    """True if the unit needs a restart even when only security fixes are installed."""
    spared: str | None
    """The reason why `qd patch` won't restart the unit; None if it will."""


def kept_back_texts(kept_back: Sequence[str], kept_fixes: Sequence[str]) -> list[str]:
    """Returns messages that name the packages kept back from an upgrade, with security fixes listed separately."""
    others = [name for name in kept_back if name not in kept_fixes]
    groups = {"security fixes kept back": kept_fixes, "kept back": others}
    return [f"{label}: {some_names(names, 6)}" for label, names in groups.items() if names]


class ListedPatches(Listed, frozen=True, kw_only=True):
    node: Node = None
    mesh: Mesh = None
    manager: Annotated[str | None, Doc("package manager, such as `apt` or `dnf`", kind="word")] = None
    pending: Annotated[int | None, Doc("number of pending upgrades")] = None
    security: Annotated[int | None, Doc("number of pending security fixes")] = None
    reboot_needed: Annotated[bool | None, Doc("true if the host needs a reboot")] = None
    reboot_reason: Annotated[str | None, Doc("why a reboot is needed")] = None
    lists_age_ms: Annotated[int | None, Doc("age of the package lists")] = None
    reason: Annotated[
        str | None, Doc("why the numbers aren't known, or which lists could not be fetched")
    ] = None
    packages: Annotated[
        list[Package], Doc("pending upgrades, security fixes first. Keys: `name`, `from`, `to`, `security`")
    ]
    kept_back: Annotated[list[str], Doc("upgrades that apt holds back, not counted in `pending`")]
    kept_fixes: Annotated[
        tuple[str, ...] | None,
        Doc("apt packages whose security fix is held, pinned or uninstallable"),
    ] = None
    marks_security: Annotated[bool | None, Doc("true if any package source labels its security fixes")] = None
    would_remove: Annotated[
        tuple[str, ...] | None, Doc("packages that a full upgrade would remove. Such an upgrade is blocked")
    ] = None
    old_kernels: Annotated[
        tuple[str, ...] | None, Doc("old kernel packages that are removed before a new kernel is installed")
    ] = None
    restart_needed: Annotated[
        list[str] | None,
        Doc("units that still run a replaced program or library; null if the agent can't inspect processes"),
    ] = None
    would_restart: Annotated[tuple[str, ...] | None, Doc("units that `qd patch` would restart")] = None
    busy: Annotated[bool, Doc("true while the host is fetching or reading its package lists")] = False
    node_id: NodeId = None
    restart_forecast: Annotated[
        list[PlannedRestart] | None,
        Doc(
            "predicted restarts, one per `unit`. `security` is true if `qd patch --security` also needs the restart. "
            "`spared` says why `qd patch` would skip the unit"
        ),
    ] = None


PATCHES = ListSpec(
    "patches",
    ListedPatches,
    "pending upgrades of each host, and whether it needs a reboot",
    identity=("node_id",),
    for_alerts=True,
    null_is_unknown=True,
    refresh_s=610,
)
