"""The list of daemons, systemd units and containers on hosts."""

from __future__ import annotations

from typing import Annotated

from agent.core.lists.daemons import HEALTHS
from agent.core.lists.list_spec import Doc, Listed, ListSpec, Mesh, Node, NodeId

STATES = ("failed", "restarting", "stopping", "starting", "running", "stopped")
"""States of a service, trouble first."""
KINDS = ("daemon", "unit", "container")

Host = Annotated[str | None, Doc("hostname of the machine that it runs on")]
Boot = Annotated[str | None, Doc("id of that machine's last start, the same for all agents there")]
Root = Annotated[bool | None, Doc("true if that agent runs as root, so that it can act on all services")]
Cpu = Annotated[float | None, Doc("its share of the host's CPU", kind="share")]


class ListedService(Listed, frozen=True, kw_only=True):
    node: Node = None
    mesh: Mesh = None
    host: Host = None
    name: Annotated[
        str, Doc("name of the daemon, of the systemd unit (with its suffix), or of the container")
    ]
    kind: Annotated[str, Doc("what it is", words=KINDS)]
    state: Annotated[str | None, Doc("its state", words=STATES)] = None
    reason: Annotated[str | None, Doc("how it ended, or why it is not healthy")] = None
    since_ms: Annotated[int | None, Doc("time in this state")] = None
    pid: Annotated[int | None, Doc("id of its main process")] = None
    cpu: Cpu = None
    mem_bytes: Annotated[int | None, Doc("memory of its processes, without the page cache")] = None
    restarts: Annotated[int | None, Doc("how often it was restarted automatically")] = None
    enabled: Annotated[bool | None, Doc("true if it starts with its host; a daemon: if it should run")] = None
    node_id: NodeId = None
    boot: Boot = None
    root: Root = None
    health: Annotated[str | None, Doc("health of a daemon or container", words=HEALTHS)] = None
    wanted_as: Annotated[str | None, Doc("the daemon of the spec that adopts this unit or container")] = None
    aliases: Annotated[list[str] | None, Doc("with `--all`: other names of a unit")] = None
    failing: Annotated[
        bool | None, Doc("true if it has failed, is unhealthy or crashes again and again, and isn't ignored")
    ] = None
    by_hand: Annotated[bool, Doc("true if it runs, and nothing starts it again after a reboot")] = False


SERVICES = ListSpec(
    "services",
    ListedService,
    "daemons, systemd units and containers on each host",
    rest="without --all those in trouble are listed, and they come first",
)
