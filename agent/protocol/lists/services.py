"""The list of daemons, systemd units, containers and guests on hosts."""

from collections.abc import Iterable, Sequence
from typing import Annotated, Any

from agent.protocol.lists.daemons import DAEMONS, HEALTHS, HOST_KINDS, AnyService, service_problems
from agent.protocol.lists.list_spec import Ago, AnyRow, Doc, Listed, ListSpec, Mesh, Node, NodeId, Row
from agent.protocol.lists.listing import UNPLACED, Listing, Note
from agent.protocol.lists.problem import Watch
from agent.protocol.unanswered import Unanswered
from discovery.wording import some_names

STATES = ("failed", "restarting", "stopping", "starting", "running", "stopped")
"""States of a service, worst first."""
KINDS = ("daemon", *HOST_KINDS)

Host = Annotated[str | None, Doc("hostname")]
Boot = Annotated[str | None, Doc("the machine's boot id")]
Root = Annotated[bool | None, Doc("true if the host's agent runs as root")]
Cpu = Annotated[float | None, Doc("share of the host's CPU", kind="share")]


class ListedService(Listed, frozen=True, kw_only=True):
    node: Node = None
    mesh: Mesh = None
    host: Host = None
    name: Annotated[
        str,
        Doc("name of the service, including a unit's suffix"),
    ]
    kind: Annotated[str, Doc("kind", choices=KINDS)]
    state: Annotated[str | None, Doc("state", choices=STATES)] = None
    reason: Annotated[str | None, Doc("how the service exited, or why it is unhealthy")] = None
    since_ms: Annotated[int | None, Doc("time in the current state")] = None
    pid: Annotated[int | None, Doc("main process id")] = None
    cpu: Cpu = None
    mem_bytes: Annotated[int | None, Doc("memory usage, without the page cache")] = None
    restarts: Annotated[int | None, Doc("number of automatic restarts")] = None
    enabled: Annotated[
        bool | None, Doc("true if the service starts at boot. For a daemon, true if it should be running")
    ] = None
    node_id: NodeId = None
    boot: Boot = None
    root: Root = None
    health: Annotated[str | None, Doc("health of a daemon or container", choices=HEALTHS)] = None
    wanted_as: Annotated[str | None, Doc("the `[[daemon]]` entry that manages this unit or container")] = None
    aliases: Annotated[list[str] | None, Doc("with `--all`: other names of a unit")] = None
    failing: Annotated[
        bool | None,
        Doc(
            "true if the service is failed, missing, unhealthy or in a restart loop; always false for an ignored service"
        ),
    ] = None
    by_hand: Annotated[bool, Doc("true if the service is running, but wouldn't start after a reboot")] = False
    ago_ms: Ago = None
    ports: Annotated[list[int] | None, Doc("the service's published or listening TCP ports")] = None
    log_line: Annotated[str | None, Doc("the log line that explains a container's crash", "operate")] = None
    dependents: Annotated[
        list[str] | None, Doc("running containers that use the network or PID namespace of this container")
    ] = None
    project: Annotated[str | None, Doc("a container's Compose project")] = None
    image: Annotated[str | None, Doc("a container's image")] = None
    engine: Annotated[str | None, Doc("docker or podman; for a guest: proxmox, libvirt or lxc")] = None
    compose_service: Annotated[str | None, Doc("a container's Compose service")] = None
    published: Annotated[
        dict[str, str] | None,
        Doc("maps container ports, such as `80/tcp`, to host addresses"),
    ] = None
    start_order: Annotated[int | None, Doc("a container's position in its project's start order, from 0")] = (
        None
    )
    depends_on: Annotated[list[str] | None, Doc("containers that this container depends on")] = None
    needed_by: Annotated[list[str] | None, Doc("containers that depend on this failing container")] = None
    indirect_ports: Annotated[list[int] | None, Doc("published ports of the `needed_by` containers")] = None
    unhealthy_ms: Annotated[int | None, Doc("how long a container's health check has been failing")] = None
    recovering: Annotated[bool, Doc("true if a crash loop appears to have ended")] = False
    note: Annotated[str | None, Doc("a note that raises no alert, such as a failed reload")] = None
    last_run: Annotated[
        str | None,
        Doc(
            "result of a timer job's last run; null if no recent run failed",
            choices=("failed", "succeeded"),
        ),
    ] = None
    guest_id: Annotated[str | None, Doc("a guest's id, as in `HOST/guest:ID`")] = None
    guest_type: Annotated[str | None, Doc("a guest's type", choices=("vm", "container"))] = None
    shares_name: Annotated[bool, Doc("true if a guest has the same name as another guest or container")] = (
        False
    )
    reload_failed: Annotated[bool, Doc("true if the last reload of a running unit failed")] = False
    restorable: Annotated[
        bool,
        Doc("with `--all`: true if `by_hand` is, and a job starts the service again after its reboot"),
    ] = False


def failed_reload_text(units: Iterable[str], host: str = "") -> str:
    """Returns a warning that `units` may not start again, because their last reload failed.

    With `host`, the warning also says how to fix that, or to force the host's reboot.
    """
    text = f"the last reload of {some_names(units)} failed, so it may not start again"
    return (
        f"{text}; fix its configuration and reload it. To reboot anyway: `qd reboot {host} --force`"
        if host
        else text
    )


def unsafe_stop_text(units: Sequence[str], host: str) -> str:
    """Returns the error message for refusing to stop systemd `units` whose last reload failed."""
    fix = f"fix its configuration and run `qd reload {host}/{units[0]}`, or stop it with `qd stop {host}/{units[0]}`"
    return f"{failed_reload_text(units)}; {fix}"


SERVICES = ListSpec(
    "services",
    ListedService,
    "daemons, systemd units, containers and guests on each host",
    rest="without --all, services with problems are listed first",
    watch=Watch(service_problems, row=AnyService, is_shown=False),
)


def with_services[T: AnyRow](daemons: Listing[T], services: Iterable[AnyRow]) -> Listing:
    """Merges the hosts' `services` rows into a listing of daemons (the programs that the spec runs).

    Each daemon's row gets its resource usage. It also gets the flag `failing` if its service is failing, and `nowhere` if
    its start is blocked and no node runs it. Systemd units and containers are appended as rows of their own, unless the spec
    manages them as daemons. The resulting rows are plain dicts, because they are also the output of `--json`.
    """
    distinct = deduplicate_services(SERVICES.decode(services))
    service_by_daemon, failing = _index_by_daemon(distinct)
    listed = DAEMONS.decode(daemons.rows)
    active_daemons = {
        (daemon.mesh, daemon.name) for daemon in listed if daemon.state not in (None, "stopped")
    }

    rows = []
    for daemon in listed:
        key = daemon.node_id or "", daemon.name
        extra: Row = {"failing": True} if key in failing else {}
        # `held_back` is the reason why the daemon isn't started. "Nowhere" is certain only if all nodes responded.
        if (
            daemon.held_back
            and (daemon.mesh, daemon.name) not in active_daemons
            and not daemons.missing.names
        ):
            extra["nowhere"] = True
        if key in service_by_daemon:
            service = service_by_daemon[key]
            extra |= _daemon_fields(service)
            if key in failing and not daemon.reason and service.health:
                # The daemon runs, and only its service's row has the problem, such as repeated crashes.
                extra |= {"health": service.health, "reason": service.data.get("reason")}
        rows.append({**daemon.data, **extra} if extra else daemon.data)

    for service in distinct:
        # `wanted_as` names the daemon that manages this unit or container, and so already represents it.
        if service.kind in HOST_KINDS and not service.wanted_as:
            rows.append({**service.data, "age_ms": service.since_ms})
    return daemons.with_rows(rows)


def _index_by_daemon(
    services: Sequence[ListedService],
) -> tuple[dict[tuple[str, str], ListedService], set[tuple[str, str]]]:
    """Returns (rows, failing): each daemon's service row by (node id, name), and the keys of the failing daemons."""
    rows: dict[tuple[str, str], ListedService] = {}
    failing = set()
    for service in services:
        node_id = service.node_id or ""
        # The row of an adopted unit or container takes precedence over its daemon's row.
        if service.kind == "daemon":
            rows.setdefault((node_id, service.name), service)
        elif service.wanted_as:
            rows[node_id, service.wanted_as] = service
        else:
            continue
        if service.failing:
            failing.add((node_id, service.wanted_as or service.name))
    return rows, failing


def _daemon_fields(service: ListedService) -> Row:
    """Returns the fields that a daemon's row takes from the corresponding row of the list `services`."""
    received = service.data
    fields = {key: received.get(key) for key in ("cpu", "mem_bytes", "ports")}
    fields |= {
        key: received[key] for key in ("recovering", "dependents", "reload_failed") if received.get(key)
    }
    if service.kind == "container":
        fields["container"] = service.name
        for key in ("project", "image", "engine", "start_order", "compose_service", "published"):
            fields[key] = received.get(key)
    return fields


def service_gaps(services: Listing[Any], *, with_refusals: bool = False) -> Listing:
    """Returns only the warnings about missing data from a listing of services, for a view that also lists daemons.

    Nodes that refused the request are included only if `with_refusals` is set, because a node of another mesh may
    legitimately refuse to list its units.
    """
    notes = [note for note in services.notes if note.code != UNPLACED]
    if with_refusals:
        refused = services.missing.refused.items()
        notes += [Note(node, f"units and containers are not listed: {error}") for node, error in refused]
    return Listing(missing=Unanswered(silent=services.missing.silent), notes=notes, unread=services.unread)


def deduplicate_services(rows: Sequence[ListedService]) -> list[ListedService]:
    """Removes duplicate units and containers that several agents on one host report.

    Keeps the row of the agent that manages the service as a daemon, or else of an agent that runs as root and so can control
    it.
    """
    preferred_nodes: dict[tuple[str | None, ...], str | None] = {}
    for row in sorted(rows, key=lambda row: (not row.wanted_as, not row.root)):
        preferred_nodes.setdefault((row.boot, row.host, row.kind, row.name), row.node_id or row.node)
    return [
        row
        for row in rows
        if row.kind == "daemon"
        or row.boot is None
        or preferred_nodes[row.boot, row.host, row.kind, row.name] == (row.node_id or row.node)
    ]
