"""The lists that a host reads only when a client asks: its ports, timers and logins, and one service's description."""

from typing import Annotated

from agent.protocol.lists.list_spec import Doc, Listed, ListSpec, Mesh, Node, NodeId
from agent.protocol.lists.services import ListedService

Variables = Annotated[tuple[str, ...], Doc("names of the environment variables, without their values")]


class ListedPort(Listed, frozen=True, kw_only=True):
    node: Node = None
    mesh: Mesh = None
    protocol: Annotated[str, Doc("protocol", choices=("tcp", "udp"))]
    address: Annotated[str, Doc("the listening address; `0.0.0.0` and `::` stand for all of the host's")]
    port: Annotated[int, Doc("port number")]
    service: Annotated[str | None, Doc("the unit, container or daemon that listens")] = None
    pid: Annotated[int | None, Doc("the oldest process that listens")] = None
    exposed: Annotated[
        bool,
        Doc(
            "true unless the address is loopback; firewalls aren't considered, so test the port with `qd reach`"
        ),
    ] = False
    check: Annotated[str | None, Doc("a check that connects to the port")] = None
    node_id: NodeId = None


PORTS = ListSpec(
    "ports",
    ListedPort,
    "the TCP and UDP ports on which hosts listen",
    identity=("node_id", "protocol", "address", "port"),
    timeout_s=15,
)


class ListedTimer(Listed, frozen=True, kw_only=True):
    node: Node = None
    mesh: Mesh = None
    name: Annotated[str, Doc("a timer's unit; for cron, `FILE:LINE`, `crontab:USER:LINE` or a script")]
    kind: Annotated[str, Doc("kind", choices=("timer", "cron"))]
    schedule: Annotated[str, Doc("the schedule, in the host's time zone")]
    next_ms: Annotated[int | None, Doc("the next run; null if none is due", kind="time")] = None
    last_ms: Annotated[int | None, Doc("the last run", kind="time")] = None
    result: Annotated[
        str | None,
        Doc("result of the last run; cron records none", choices=("succeeded", "failed", "running")),
    ] = None
    service: Annotated[str | None, Doc("the unit that a timer starts, or cron's own")] = None
    user: Annotated[str | None, Doc("the user that the job runs as")] = None
    command: Annotated[str | None, Doc("command line", "operate")] = None
    environment: Variables = ()
    node_id: NodeId = None


TIMERS = ListSpec(
    "timers",
    ListedTimer,
    "the systemd timers and cron jobs of hosts",
    identity=("node_id", "name"),
    timeout_s=15,
    has_private_fields=True,
)


class ListedLogin(Listed, frozen=True, kw_only=True):
    node: Node = None
    mesh: Mesh = None
    user: Annotated[str, Doc("the user who is logged in")]
    terminal: Annotated[str | None, Doc("the session's terminal")] = None
    remote: Annotated[str | None, Doc("the address from which the user logged in")] = None
    since_ms: Annotated[int | None, Doc("age of the session")] = None
    node_id: NodeId = None


LOGINS = ListSpec("logins", ListedLogin, "the users who are logged in to hosts", role="operate")
"""Isn't in `LISTS`, because only the host page reads it."""


class DescribedService(ListedService, frozen=True, kw_only=True):
    description: Annotated[str | None, Doc("a unit's description")] = None
    files: Annotated[
        tuple[str, ...], Doc("the unit's file and drop-ins, or the container's Compose files")
    ] = ()
    commands: Annotated[tuple[str, ...] | None, Doc("command lines", "operate")] = ()
    user: Annotated[str | None, Doc("the user that the service starts as")] = None
    folder: Annotated[str | None, Doc("working directory")] = None
    restart: Annotated[str | None, Doc("restart policy")] = None
    environment: Variables = ()
    environment_files: Annotated[tuple[str, ...], Doc("files from which a unit gets more variables")] = ()
    addresses: Annotated[tuple[str, ...], Doc("listening addresses, such as `0.0.0.0:80/tcp`")] = ()
    mounts: Annotated[
        tuple[str, ...], Doc("volumes and bind mounts, and the paths that a unit needs mounted")
    ] = ()
    wanted_by: Annotated[tuple[str, ...], Doc("units and containers that start or need this service")] = ()
    log_files: Annotated[tuple[str, ...] | None, Doc("log files", "operate")] = ()
    definition: Annotated[
        tuple[str, ...] | None,
        Doc("the lines of a unit's files, without the values of variables and credentials", "operate"),
    ] = ()


DESCRIPTIONS = ListSpec(
    "descriptions",
    DescribedService,
    "the service that `Query.name` names",
    timeout_s=20,
    has_private_fields=True,
    command="service",
)
"""Isn't in `LISTS`, because it has no rows without a name."""
