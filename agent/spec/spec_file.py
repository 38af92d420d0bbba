"""Structure of a spec file as frozen structs: every table and key, with its limits and its default.

`docs/reference.py` prints the docstrings of the tables and keys in the manual, so they are written for operators.
"""

from __future__ import annotations

from typing import Annotated, Literal

import msgspec
from msgspec import Meta

from agent.core.ops.probe_result import REDIRECTS_MAX
from agent.core.ops.secret_args import SecretName
from agent.core.quantities import parse_keep_bytes, parse_keep_ms

Seconds = Annotated[float, Meta(ge=0, le=7 * 24 * 3600)]
Name = Annotated[str, Meta(pattern=r"^[a-z0-9][a-z0-9._-]{0,63}\Z")]
Argument = Annotated[str, Meta(max_length=4096, pattern=r"^[^\x00]*\Z")]
Text = Annotated[str, Meta(max_length=32_768, pattern=r"^[^\x00]*\Z")]
Replicas = Annotated[int, Meta(ge=1, le=64)]
Severity = Literal["critical", "warning"]
Patterns = Annotated[list[Annotated[str, Meta(min_length=1, max_length=4096)]], Meta(max_length=256)]
ContactOrUrl = Annotated[str, Meta(min_length=1, max_length=2048)]
Names = Annotated[list[Annotated[str, Meta(min_length=1, max_length=64)]], Meta(min_length=1, max_length=64)]


class HealthCheck(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Checks whether a daemon is healthy. Specify exactly one of `exec`, `tcp` and `http`."""

    exec: Annotated[list[Argument], Meta(min_length=1, max_length=64)] | None = None
    """A command that exits with status 0 while the daemon is healthy."""
    tcp: str | None = None
    """`HOST:PORT` that accepts a connection. A port without a host refers to the node itself."""
    http: str | None = None
    """A URL that responds with 2xx or 3xx: `http://` or `https://`, without a login."""
    interval_s: Annotated[float, Meta(ge=0.1, le=3600)] = 10.0
    """Time between checks."""
    timeout_s: Annotated[float, Meta(ge=0.1, le=300)] = 5.0
    """Timeout for a check."""


Hook = str | list[Argument]
"""A signal name (`SIGUSR1`), or a command."""


class ControlHooks(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Tells a program without the SDK about drains and overload. A command finds the time left or the level in
    QD_GRACE_MS and QD_LEVEL, and the process id in QD_PID."""

    drain_start: Hook | None = None
    """When the node is drained. A signal name, or a command that finds the time left in `QD_GRACE_MS`."""
    drain_finish: Hook | None = None
    """When the drain is lifted or has failed: a signal name, or a command."""
    backpressure_on: Hook | None = None
    """When the node is overloaded and the daemon has to take less work: a signal name, or a command. `QD_LEVEL` says
    how much less, from 0 to 1."""
    backpressure_off: Hook | None = None
    """When the overload is over: a signal name, or a command."""


class Resources(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """CPU and memory that are reserved for a daemon on the node where it is placed. They don't limit it. Specify at least
    one."""

    cpu: Annotated[float, Meta(ge=0.001, le=100_000)] | None = None
    """Cores to reserve."""
    memory: Annotated[int, Meta(ge=1, le=1 << 60)] | None = None
    """Memory to reserve, in bytes or as `"512M"` (K, M, G, T of 1,024)."""

    @property
    def millicores(self) -> int:
        return round((self.cpu or 0) * 1000)


class DaemonSpec(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """One `[[daemon]]`: a program, and the nodes that run it. Specify one of `command`, `entry_point`, `unit` and
    `container`."""

    name: Name
    """The name in the mesh: lowercase letters, digits, `.`, `_` and `-`, at most 64."""
    command: Annotated[list[Argument], Meta(max_length=256)] = []
    """The program and its arguments. They are not passed through a shell."""
    entry_point: str | None = None
    """A Python class that runs as a separate process: the name of its entry point in the group
    `quarterdeck.daemons`."""
    unit: str | None = None
    """A systemd service (`nginx.service`) to watch, start and stop wherever it exists. It keeps running when the agent
    exits or this entry is removed."""
    container: str | None = None
    """A Docker or Podman container, handled like a unit."""
    on: str = ""
    """The nodes that may run it, as a selector: `kind=compute,tag.zone=a`. Empty: every node but consoles and
    workstations."""
    count: Annotated[int, Meta(ge=1, le=10_000)] | None = None
    """Run it on this many of the matching nodes. A node that goes away is replaced."""
    all: bool = False
    """Run it on every matching node. Without `count` and `all` a daemon runs once, and a unit or container
    everywhere."""
    env: dict[str, Text] = {}
    """Environment variables, added to the agent's: `{ PORT = "80" }`."""
    secrets: dict[str, SecretName] = {}
    """Environment variables that get the value of a [secret](programs.md#secrets): `{ DB_PASSWORD = "db" }`."""
    cwd: str | None = None
    """The working directory, an absolute path. Default: the agent's own."""
    user: str | None = None
    """The user that it runs as. Switching users requires an agent that runs as root. Default: the agent's."""
    stop_signal: Annotated[str, Meta(max_length=16)] = "SIGTERM"
    """The signal that stops it."""
    grace_s: Seconds = 30.0
    """Time from the stop signal to SIGKILL, or until the stop's own deadline if that comes first."""
    start_timeout_s: Seconds = 90.0
    """Time to report READY=1, with `readiness = "sd_notify"`. After that it is killed, which counts as a crash."""
    watchdog_s: Annotated[float, Meta(ge=0.1, le=3600)] | None = None
    """Longest time between two WATCHDOG=1 messages once it is ready. After that it is killed, which counts as a crash.
    Default: none needed."""
    after: list[Name] = []
    """Daemons of the same node that have to run and be healthy before this one starts."""
    health: HealthCheck | None = None
    """A health check: one of `exec`, `tcp` and `http`. Default: what the daemon reports itself, or a container's own
    check."""
    readiness: Literal["exec", "sd_notify", "none"] = "exec"
    """When it counts as running. `exec`: once it was started; `sd_notify`: once it has reported READY=1; `none`: once
    it was started, and its messages are ignored."""
    restart_on_update: bool = True
    """`false`: it keeps running while the agent is updated."""
    copy_log: bool = True
    """`false`: its log stays on its host. By default two other nodes keep the last 256 KiB, to be read
    when the host is dead."""
    snapshot: Literal["host"] | None = None
    """`"host"`: its [snapshots](daemon-protocol.md#snapshots) stay on their host. By default the last one is copied when a
    daemon with `count = 1` moves to another host."""
    control: ControlHooks = ControlHooks()
    """Signals or commands that tell a program without the SDK about drains and overload."""
    resources: Resources | None = None
    """Resources to reserve, `cpu` or `memory` or both. They don't limit it. Default: none; it is placed without regard
    to other daemons."""

    @property
    def adopts(self) -> tuple[str, str] | None:
        """The unit or container that is adopted, as (`unit` or `container`, name); None if the agent starts it itself."""
        if self.unit is not None:
            return "unit", self.unit
        return None if self.container is None else ("container", self.container)

    @property
    def moves_snapshot(self) -> bool:
        """True if the daemon's saved state (snapshot) follows it to another host. Otherwise each host keeps its own."""
        single = not self.all and self.count in (None, 1)
        return single and self.snapshot is None and self.adopts is None


RESTARTING_KEYS = frozenset(
    {
        "command",
        "entry_point",
        "unit",
        "container",
        "env",
        "secrets",
        "cwd",
        "user",
        "readiness",
        "watchdog_s",
    }
)
"""Keys of a daemon that need a new process when they change. The others apply to the running process at once."""


class ChainSpec(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """One `[[chain]]`: an append-only log that several nodes keep."""

    name: Name
    """The name for `qd append` and `qd tail`. No stored file may have the same name."""
    replicas: Replicas = 3
    """Number of nodes that keep it."""
    keep_bytes: int | str = "64M"
    """Size that each node keeps, in bytes or with K, M, G, T of 1,024; at least `"1M"`. The oldest records are deleted
    first."""
    keep_for: str | int | None = None
    """Retention period for records: `"90m"`, `"12h"`, `"7d"`, or seconds. Default: any age."""

    @property
    def keep(self) -> tuple[int, int | None]:
        """The chain's retention as (bytes, milliseconds or None). Raises ValueError if a setting is invalid."""
        max_bytes = parse_keep_bytes(self.keep_bytes)
        max_age_ms = None if self.keep_for is None else parse_keep_ms(self.keep_for)
        return max_bytes, max_age_ms


class ArtifactSpec(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """One `[[artifact]]`: a file uploaded with `qd put`, and the number of nodes that keep it."""

    name: Name
    """The name given to `qd put`, now or later."""
    replicas: Replicas = 3
    """Number of nodes that keep it. Overrides `qd put --replicas`."""


class AlertSpec(
    msgspec.Struct,
    frozen=True,
    kw_only=True,
    forbid_unknown_fields=True,
    rename={"for_": "for", "again": "again"},
):
    """One `[[alert]]`: the rows that trigger it, and who is notified. With the name of a
    [built-in alert](alerts.md#built-in-alerts), the entry changes the built-in alert."""

    name: Annotated[str, Meta(min_length=1, max_length=64)]
    """The name in notifications."""
    when: Annotated[str, Meta(min_length=1, max_length=1024)] | None = None
    """A view with a filter, as in the console. Each row that it shows is one alert. Optional for a built-in alert."""
    for_: str | int | float | None = None
    """How long a row must match before the alert fires: `"30s"`, or seconds; at most a week. Default: 0."""
    to: Annotated[list[ContactOrUrl], Meta(max_length=16)] | None = None
    """Contacts to notify, by name, and URLs without a login. `[]` shows the alert and sends nothing."""
    run: Annotated[list[Argument], Meta(max_length=64)] | None = None
    """A program to run on the sending node, with its arguments. It reads the alert as one line of JSON."""
    again: str | int | float | None = None
    """Interval at which the notification is repeated while the alert fires: `"4h"`, or seconds. Default: never."""
    enabled: bool = True
    """`false` turns the alert off."""
    severity: Severity | None = None
    """Selects the routes that match. Default: that of the built-in alert of this name, otherwise `"critical"`."""


class PatchSpec(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """One `[[patch]]`: a [window](patches.md#patch-windows) in which hosts patch themselves, as with `qd patch`."""

    name: Name
    """The name in `qd jobs` and in the report."""
    schedule: Annotated[str, Meta(max_length=256)]
    """When the window opens, as in a crontab: `"0 3 * * sun"`."""
    timezone: Annotated[str, Meta(max_length=64)]
    """The time zone of the schedule: `"Europe/Berlin"`."""
    on: str
    """The hosts, as a selector: `kind=compute,tag.zone=a`, or `all`. Never consoles and workstations."""
    window: str | int | float = "3h"
    """Length of the window, after which no more hosts start; at most a week."""
    security: bool = False
    """`true`: only security fixes are installed."""
    reboot: Literal["needed", "always", "never"] = "needed"
    """When a host reboots after its upgrade."""
    batch: int | str = 1
    """Number or percentage of hosts to patch at the same time: `"20%"`."""
    apart: str | None = None
    """A tag, such as `"tag.rack"`: hosts with the same value are never patched at the same time."""
    settle: str | int | float = "20s"
    """How long each started service must run before the next host begins."""
    images: Annotated[tuple[str, ...], Meta(max_length=200)] = ()
    """Projects or `PROJECT/SERVICE` whose [images](images.md#patch-windows) the window updates, one host at a time:
    `["shop", "media/*"]`."""
    packages: bool = True
    """`false`: the window updates only images, and never drains or reboots a host."""


class Pause(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, rename={"for_": "for"}):
    """The times in which a check may fail."""

    schedule: Annotated[str, Meta(max_length=256)]
    """When a pause begins, as in a crontab: `"0 4 * * *"`."""
    for_: str | int | float
    """Its length: `"30m"`."""
    timezone: Annotated[str, Meta(max_length=64)] | None = None
    """The time zone of the schedule: `"Europe/Berlin"`. Default: the check's `timezone`, or UTC."""


class CheckSpec(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """One `[[check]]`: an address that several hosts probe, a job that has to report, or a command that hosts run. Specify
    one of `url`, `heartbeat` and `command`. See [Checks](checks.md)."""

    name: Name
    """The name in `qd checks` and in notifications."""
    url: str | None = None
    """`https://…`, `http://…`, `tcp://HOST:PORT`, `tls://HOST:PORT`, `dns://[SERVER/]NAME` or `ping://HOST`, without a
    login."""
    contains: Annotated[str, Meta(min_length=1, max_length=4096)] | None = None
    """Text that must appear in the first MiB of the response; for `dns://` one of the addresses."""
    absent: Annotated[str, Meta(min_length=1, max_length=4096)] | None = None
    """Text that must not appear in the first MiB of the response."""
    status: (
        Annotated[list[Annotated[int, Meta(ge=100, le=599)] | str], Meta(min_length=1, max_length=500)] | None
    ) = None
    """The accepted HTTP statuses, and ranges of them: `["200-299", 401]`. Default: 200 to 399."""
    method: Literal["GET", "HEAD", "POST", "PUT"] | None = None
    """The method of the request. Default: `"GET"`."""
    body: str | None = None
    """The body of the request; 8 KiB at most."""
    headers: Annotated[dict[str, str], Meta(max_length=32)] = {}
    """Headers of the request, which every node can read: `{ Accept = "text/html" }`. `Authorization` and `Cookie` belong in
    `secrets`."""
    redirects: Annotated[int, Meta(ge=0, le=REDIRECTS_MAX)] | None = None
    """Number of redirects that are followed, up to 10. With 0 the first response is evaluated. Default: 5."""
    failures: Annotated[int, Meta(ge=1, le=1000)] | None = None
    """Consecutive failures before a host counts as failing. Default: 2."""
    every: str | int | float | None = None
    """Probe interval on each host, at least `"2s"`. Default: `"1m"`."""
    timeout: str | int | float | None = None
    """Timeout for a probe. Default: `"10s"`, or `every` if that is shorter."""
    on: str = ""
    """The hosts that may probe, have to report a heartbeat, or run `command`, as a selector: `tag.site=outside`. Empty: any
    host. Required with `command`."""
    count: Annotated[int, Meta(ge=1, le=64)] | None = None
    """Number of hosts that probe. Default: 3."""
    secrets: Annotated[dict[str, SecretName], Meta(max_length=16)] = {}
    """Headers that get the value of a [secret](programs.md#secrets): `{ Authorization = "shop-token" }`. They are sent to
    the URL's own origin only."""
    verify: bool = True
    """`false` accepts any certificate, and old versions of TLS."""
    tls_name: Annotated[str, Meta(min_length=1, max_length=253)] | None = None
    """The server name for the TLS handshake (SNI), which the certificate must match. Default: the URL's host."""
    heartbeat: str | int | float | None = None
    """When a job is due: as in a crontab (`"0 3 * * *"`), or a duration of at least `"5s"`, such as `"1d"`."""
    grace: str | int | float | None = None
    """Grace period: how long after the due time a successful run must finish. Default: `"1h"`."""
    timezone: str | None = None
    """The time zone of the schedule, such as `"Europe/Berlin"`. Default: that of the host that reported last; with
    `token` UTC."""
    good: Annotated[list[Annotated[int, Meta(ge=0, le=255)]], Meta(min_length=1, max_length=256)] | None = (
        None
    )
    """The exit statuses of a job that count as success. Default: `[0]`."""
    token: SecretName | None = None
    """The name of a [secret](programs.md#secrets). With its value in a URL, a job reports from anywhere. Not with `on`."""
    pause: Pause | None = None
    """Times in which no alert begins, and which don't count for uptime:
    `{ schedule = "0 4 * * *", for = "30m", timezone = "Europe/Berlin" }`."""
    command: Annotated[list[Argument], Meta(min_length=1, max_length=256)] | None = None
    """A program and its arguments, such as a Nagios plug-in. Every host that `on` selects runs it, without a shell."""
    user: Annotated[str, Meta(min_length=1, max_length=256)] | None = None
    """The user that runs `command`. Default: `nobody` if the agent is root, otherwise the agent's user."""
    enabled: bool = True
    """`false` disables the check: no probes, uptime or alerts."""
    severity: Severity | None = None
    """The severity of this check's alerts, for routes. Default: that of the alert."""


class HostSpec(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """One `[[host]]`: settings for the hosts that it selects. Lists are merged with those of other entries and the host's
    own. For single values the host's own setting wins, then the last matching entry."""

    on: str = ""
    """The hosts, as a selector: `tag.role=db`. Empty: all hosts."""
    ignore_services: Patterns = []
    """Units, containers and guests that never raise `service failed`: `["openipmi", "backup-*"]`."""
    ignore_disks: Patterns = []
    """File systems that are neither watched nor listed, by mount point or device: `["/media/*"]`."""
    ignore_hardware: Patterns = []
    """Drives, arrays, pools and sensors that are neither watched nor listed, by name or serial number."""
    ignore_unwatched: Patterns = []
    """Subjects of `qd unwatched` that need no monitoring: `["docker"]`."""
    never_restart: Patterns = []
    """Units that patching never restarts: `["vault"]`."""
    back_within: str | int | float | None = None
    """How long a host may stay offline after a shutdown before it counts as dead: at least `"5s"`, or `"never"`.
    With `"never"`, a power cut or crash of the host doesn't alert."""
    disk_full: Annotated[float, Meta(ge=1, le=100)] | None = None
    """Percent of space at which a file system is `full`. Replaces the built-in space rule."""
    check_images: bool | None = None
    """Ask registries once a day whether the images of running containers have an update. Default: false."""


class RouteSpec(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """One `[[route]]`: the alerts that some contacts get, and when. All of its matchers must hold."""

    to: Annotated[list[ContactOrUrl], Meta(min_length=1, max_length=64)]
    """Contacts to notify, by name, and URLs without a login."""
    on: str = ""
    """Only alerts about these hosts, as a selector: `tag.role=db`."""
    alerts: Names | None = None
    """Only the alerts with these names. Default: all built-in alerts that have no `to` of their own."""
    checks: Names | None = None
    """Only alerts about these checks: `["shop-*"]`."""
    severity: Severity | None = None
    """Only alerts of this severity."""
    hours: Annotated[str, Meta(max_length=64)] | None = None
    """The time of day in which notifications are sent: `"08:00-22:00"`. May cross midnight. Needs `timezone`."""
    timezone: Annotated[str, Meta(max_length=64)] | None = None
    """The time zone of `hours`: `"Europe/Berlin"`."""
    after: str | int | float | None = None
    """Escalation: notify only if the alert has fired this long without an ack or silence: `"15m"`."""


class SilenceSpec(
    msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, rename={"for_": "for"}
):
    """One `[[silence]]`: a recurring maintenance window. It delays notifications about some hosts, and stops nothing."""

    on: str
    """The hosts, as a selector: `node=backup`, or `all`."""
    schedule: Annotated[str, Meta(max_length=256)]
    """When the window begins, as in a crontab: `"0 23 * * *"`."""
    for_: str | int | float
    """The length of the window: `"8h"`; at most a week."""
    timezone: Annotated[str, Meta(max_length=64)]
    """The time zone of the schedule: `"Europe/Berlin"`."""


class FleetSpec(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A whole spec file of one mesh."""

    daemon: list[DaemonSpec] = []
    chain: list[ChainSpec] = []
    artifact: list[ArtifactSpec] = []
    alert: list[AlertSpec] = []
    patch: list[PatchSpec] = []
    check: list[CheckSpec] = []
    host: list[HostSpec] = []
    route: list[RouteSpec] = []
    silence: list[SilenceSpec] = []
