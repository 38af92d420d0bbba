"""Structure of a spec file as frozen structs: every table and key, with its limits and its default.

`docs/reference.py` prints the docstrings of the tables and keys in the manual, so they are written for operators.
"""

from typing import Annotated, Literal

import msgspec
from msgspec import Meta

from agent.protocol.ops.probe_result import REDIRECTS_MAX
from agent.protocol.ops.secret_args import SecretName
from agent.text.quantities import parse_keep_bytes, parse_keep_ms
from discovery.time_units import DAY_S, HOUR_S

type Seconds = Annotated[float, Meta(ge=0, le=7 * DAY_S)]
type Name = Annotated[str, Meta(pattern=r"^[a-z0-9][a-z0-9._-]{0,63}\Z")]
type Argument = Annotated[str, Meta(max_length=4096, pattern=r"^[^\x00]*\Z")]
type Text = Annotated[str, Meta(max_length=32_768, pattern=r"^[^\x00]*\Z")]
type Replicas = Annotated[int, Meta(ge=1, le=64)]
type Severity = Literal["critical", "warning"]
type Patterns = Annotated[list[Annotated[str, Meta(min_length=1, max_length=4096)]], Meta(max_length=256)]
type ContactOrUrl = Annotated[str, Meta(min_length=1, max_length=2048)]
type Names = Annotated[
    list[Annotated[str, Meta(min_length=1, max_length=64)]], Meta(min_length=1, max_length=64)
]


class HealthCheck(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Checks whether a daemon is healthy. Specify exactly one of `exec`, `tcp` and `http`."""

    exec: Annotated[list[Argument], Meta(min_length=1, max_length=64)] | None = None
    """A command that exits with status 0 while the daemon is healthy."""
    tcp: str | None = None
    """`HOST:PORT` that accepts a connection. HOST defaults to the node itself."""
    http: str | None = None
    """An HTTP or HTTPS URL without credentials. It must respond with 2xx or 3xx."""
    interval_s: Annotated[float, Meta(ge=0.1, le=HOUR_S)] = 10.0
    """Time between checks."""
    timeout_s: Annotated[float, Meta(ge=0.1, le=300)] = 5.0
    """Timeout for a check."""


type Hook = str | list[Argument]
"""A signal name (`SIGUSR1`), or a command."""


class ControlHooks(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Tells a program without the SDK about drains and overload. A command finds the time left or the level in
    QD_GRACE_MS and QD_LEVEL, and the process id in QD_PID."""

    drain_start: Hook | None = None
    """Runs when a drain starts. `QD_GRACE_MS` holds the time left."""
    drain_finish: Hook | None = None
    """Runs when the node resumes or its drain fails."""
    backpressure_on: Hook | None = None
    """Runs when the node becomes overloaded. `QD_LEVEL` says how much work to shed, from 0 to 1."""
    backpressure_off: Hook | None = None
    """Runs when the overload ends."""


class Resources(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """CPU and memory that are reserved for a daemon on the node where it is placed. They don't limit it. Specify at least
    one."""

    cpu: Annotated[float, Meta(ge=0.001, le=100_000)] | None = None
    """Cores to reserve."""
    memory: Annotated[int, Meta(ge=1, le=1 << 60)] | None = None
    """Memory to reserve, in bytes or with a binary unit: `"512M"`."""

    @property
    def millicores(self) -> int:
        return round((self.cpu or 0) * 1000)


class DaemonSpec(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A program, and the nodes that run it. Specify one of `command`, `entry_point`, `unit` and `container`."""

    name: Name
    """Up to 64 lowercase letters, digits, `.`, `_` and `-`."""
    command: Annotated[list[Argument], Meta(max_length=256)] = []
    """The program and its arguments, run without a shell."""
    entry_point: str | None = None
    """A Python entry point in the group `quarterdeck.daemons`. Its class runs as a separate process."""
    unit: str | None = None
    """A systemd service (`nginx.service`) to watch, start and stop wherever it exists. It keeps running when the agent
    exits or this entry is removed."""
    container: str | None = None
    """A Docker or Podman container, handled like a unit."""
    on: str = ""
    """Selector for the eligible nodes. Default: all except consoles and workstations."""
    count: Annotated[int, Meta(ge=1, le=10_000)] | None = None
    """Number of nodes that run the daemon. If one dies, another takes over."""
    all: bool = False
    """Run on every eligible node. If neither `count` nor `all` is set, a program runs on one node, but a unit or
    container runs everywhere."""
    env: dict[str, Text] = {}
    """Environment variables, added to the agent's: `{ PORT = "80" }`."""
    secrets: dict[str, SecretName] = {}
    """Environment variables that get the value of a [secret](../guides/secrets.md): `{ DB_PASSWORD = "db" }`."""
    cwd: str | None = None
    """The working directory, an absolute path. Default: the agent's own."""
    user: str | None = None
    """The user to run as. Only a root agent can switch users. Default: the agent's user."""
    stop_signal: Annotated[str, Meta(max_length=16)] = "SIGTERM"
    """The signal that stops the daemon."""
    grace_s: Seconds = 30.0
    """Time from the stop signal to SIGKILL. A drain's deadline can shorten this time."""
    start_timeout_s: Seconds = 90.0
    """How long an `sd_notify` daemon may take to report READY=1. A late daemon is killed and treated as crashed."""
    watchdog_s: Annotated[float, Meta(ge=0.1, le=HOUR_S)] | None = None
    """Maximum time between the daemon's WATCHDOG=1 messages after startup. A late daemon is killed and treated as
    crashed."""
    after: list[Name] = []
    """Daemons that must be healthy on the same node before this one starts."""
    health: HealthCheck | None = None
    """A health check: one of `exec`, `tcp` and `http`. Default: the status that the daemon sends, or a container's
    own check."""
    readiness: Literal["exec", "sd_notify", "none"] = "exec"
    """With `sd_notify`, the daemon is ready when it sends READY=1. Otherwise, it is ready once started. `none` also
    disables sd_notify status and watchdog messages."""
    restart_on_update: bool = True
    """Restart the daemon when the agent is updated."""
    copy_log: bool = True
    """Copy the log's last 256 KiB to two other nodes, in case the host dies."""
    snapshot: Literal["host"] | None = None
    """By default, a daemon with `count = 1` takes its last [snapshot](../internals/daemon-protocol.md#snapshots) along
    when it moves. With `"host"`, snapshots never leave their host."""
    control: ControlHooks = ControlHooks()
    """Hooks for programs that don't use the SDK. Each is a signal name or a command."""
    resources: Resources | None = None
    """CPU and memory to reserve. The daemon is placed on a node with enough unreserved capacity. Actual usage isn't
    limited."""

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
    """An append-only log that several nodes keep."""

    name: Name
    """The name for `qd append` and `qd tail`. No stored file may have the same name."""
    replicas: Replicas = 3
    """Number of copies."""
    keep_bytes: int | str = "64M"
    """Maximum size of each copy, in bytes or with a binary unit (K, M, G, T); at least `"1M"`. The oldest records are
    deleted first."""
    keep_for: str | int | None = None
    """Retention period for records: `"90m"`, `"12h"`, `"7d"`, or seconds. Default: any age."""

    @property
    def keep(self) -> tuple[int, int | None]:
        """The chain's retention as (bytes, milliseconds or None). Raises ValueError if a setting is invalid."""
        max_bytes = parse_keep_bytes(self.keep_bytes)
        max_age_ms = None if self.keep_for is None else parse_keep_ms(self.keep_for)
        return max_bytes, max_age_ms


class ArtifactSpec(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A file uploaded with `qd put`, and the number of nodes that keep it."""

    name: Name
    """The file's name in the mesh. You can upload the file later."""
    replicas: Replicas = 3
    """Number of copies. Overrides `qd put --replicas`."""


class AlertSpec(
    msgspec.Struct,
    frozen=True,
    kw_only=True,
    forbid_unknown_fields=True,
    rename={"for_": "for", "again": "again"},
):
    """An alert rule. An entry named after a [built-in alert](../guides/alerts.md#built-in-alerts) modifies that alert."""

    name: Annotated[str, Meta(min_length=1, max_length=64)]
    """The name in notifications."""
    when: Annotated[str, Meta(min_length=1, max_length=1024)] | None = None
    """A console view and filter, such as `fleet cpu>90`. Each matching row raises one alert. Optional for a built-in
    alert."""
    for_: str | int | float | None = None
    """How long a row must match before the alert fires; at most a week. Default: 0."""
    to: Annotated[list[ContactOrUrl], Meta(max_length=16)] | None = None
    """Contact names, or URLs without credentials. `[]` sends nothing. Default: as for built-in alerts."""
    run: Annotated[list[Argument], Meta(max_length=64)] | None = None
    """A program to run on the sending node, with its arguments. It reads the alert as one line of JSON."""
    again: str | int | float | None = None
    """Interval between reminders while the alert fires. Default: no reminders."""
    enabled: bool = True
    """`false` turns the alert off."""
    severity: Severity | None = None
    """Severity for routing. Your own rules default to `"critical"`."""


class PatchSpec(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A [window](../guides/patching.md) in which hosts patch themselves, as with `qd patch`."""

    name: Name
    """The name in `qd jobs` and in the report."""
    schedule: Annotated[str, Meta(max_length=256)]
    """Cron schedule for the window's start: `"0 3 * * sun"`."""
    timezone: Annotated[str, Meta(max_length=64)]
    """The schedule's time zone: `"Europe/Berlin"`."""
    on: str
    """Selector for the hosts, such as `all`. Consoles and workstations are excluded."""
    window: str | int | float = "3h"
    """Length of the window, at most a week. Hosts start patching only within the window."""
    security: bool = False
    """Install only security fixes."""
    reboot: Literal["needed", "always", "never"] = "needed"
    """Whether to reboot a host after its upgrade."""
    batch: int | str = 1
    """Number or percentage of hosts to patch at the same time: `"20%"`."""
    apart: str | None = None
    """A tag, such as `"tag.rack"`: hosts with the same value are never patched at the same time."""
    settle: str | int | float = "20s"
    """How long newly started services must stay up before the next host is patched."""
    images: Annotated[tuple[str, ...], Meta(max_length=200)] = ()
    """The [images](../guides/images.md) to update, by Compose project or `PROJECT/SERVICE`: `["shop", "media/*"]`.
    Hosts update one at a time."""
    packages: bool = True
    """If `false`, the window updates only images, and never drains or reboots a host."""


class Pause(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, rename={"for_": "for"}):
    """The times in which a check may fail."""

    schedule: Annotated[str, Meta(max_length=256)]
    """Cron schedule for the start of the pause."""
    for_: str | int | float
    """Length of the pause."""
    timezone: Annotated[str, Meta(max_length=64)] | None = None
    """The schedule's time zone: `"Europe/Berlin"`. Default: the check's `timezone`, or UTC."""


class CheckSpec(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A check probes an address, expects reports from a scheduled job, or runs a command. Specify one of `url`,
    `heartbeat` and `command`. See [Checks](../guides/checks.md)."""

    name: Name
    """The name in `qd checks` and in notifications."""
    url: str | None = None
    """`https://…`, `http://…`, `tcp://HOST:PORT`, `tls://HOST:PORT`, `dns://[SERVER/]NAME` or `ping://HOST`, without a
    login."""
    contains: Annotated[str, Meta(min_length=1, max_length=4096)] | None = None
    """Text that must appear in the first MiB of the response. For `dns://`, an expected address."""
    absent: Annotated[str, Meta(min_length=1, max_length=4096)] | None = None
    """Text that must not appear in the first MiB of the response."""
    status: (
        Annotated[list[Annotated[int, Meta(ge=100, le=599)] | str], Meta(min_length=1, max_length=500)] | None
    ) = None
    """The accepted HTTP statuses, and ranges of them: `["200-299", 401]`. Default: 200 to 399."""
    method: Literal["GET", "HEAD", "POST", "PUT"] | None = None
    """The request method. Default: `"GET"`."""
    body: str | None = None
    """The request body; 8 KiB at most."""
    headers: Annotated[dict[str, str], Meta(max_length=32)] = {}
    """Request headers, which every node can read: `{ Accept = "text/html" }`. `Authorization` and `Cookie` belong in
    `secrets`."""
    redirects: Annotated[int, Meta(ge=0, le=REDIRECTS_MAX)] | None = None
    """Maximum redirects to follow. With 0, none are followed. Default: 5."""
    failures: Annotated[int, Meta(ge=1, le=1000)] | None = None
    """Consecutive failed probes before a host reports the check as failing. Default: 2."""
    every: str | int | float | None = None
    """Probe interval on each host, at least `"2s"`. Default: `"1m"`."""
    timeout: str | int | float | None = None
    """Timeout for a probe. Default: `"10s"`, or `every` if that is shorter."""
    on: str = ""
    """Selector for the hosts that run the check or report the heartbeat. Required with `command`. Default: any host."""
    count: Annotated[int, Meta(ge=1, le=64)] | None = None
    """Number of hosts that probe. Default: 3."""
    secrets: Annotated[dict[str, SecretName], Meta(max_length=16)] = {}
    """Maps a header to the name of a [secret](../guides/secrets.md), as in `{ Authorization = "shop-token" }`. The probe
    sends the secret's value, except if a redirect leads to another origin. A key such as `"?apikey"` appends the value
    to the URL as that query parameter."""
    verify: bool = True
    """`false` accepts any certificate, and old versions of TLS."""
    tls_name: Annotated[str, Meta(min_length=1, max_length=253)] | None = None
    """The server name for the TLS handshake (SNI), which the certificate must match. Default: the URL's host."""
    ca: Annotated[str, Meta(min_length=1, max_length=16_384)] | None = None
    """The certificate authority to trust instead of the host's: its certificate as PEM text, or the absolute path of
    that file on the probing hosts."""
    heartbeat: str | int | float | None = None
    """The job's interval, at least `"5s"`. Also accepts a cron schedule."""
    grace: str | int | float | None = None
    """How late the job may report success. Default: `"1h"`."""
    timezone: str | None = None
    """The schedule's time zone, such as `"Europe/Berlin"`. Default: the zone of the host that last ran the job.
    With `token`, the default is UTC."""
    good: Annotated[list[Annotated[int, Meta(ge=0, le=255)]], Meta(min_length=1, max_length=256)] | None = (
        None
    )
    """The exit statuses of a job that count as success. Default: `[0]`."""
    token: SecretName | None = None
    """The [secret](../guides/secrets.md) that holds the token of the job's [ping URL](../guides/heartbeats.md).
    Can't be combined with `on`."""
    pause: Pause | None = None
    """A recurring period in which failures raise no new alerts and don't affect uptime."""
    command: Annotated[list[Argument], Meta(min_length=1, max_length=256)] | None = None
    """A program and its arguments, such as a Nagios plug-in. It runs on every selected host, without a shell."""
    user: Annotated[str, Meta(min_length=1, max_length=256)] | None = None
    """The user that runs `command`. Default: `nobody` if the agent is root, otherwise the agent's user."""
    enabled: bool = True
    """`false` disables the check: no probes, uptime or alerts."""
    severity: Severity | None = None
    """The severity of this check's alerts, for routes. Default: the alert rule's severity."""


class HostSpec(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Settings for selected hosts. If several entries match a host, lists are merged, and other values come from the
    last entry. A host's own settings, such as its `config.toml`, count as the last entry."""

    on: str = ""
    """Selector for the hosts. Default: all."""
    ignore_services: Patterns = []
    """Units, containers and guests that never raise `service failed`: `["openipmi", "backup-*"]`."""
    ignore_disks: Patterns = []
    """File systems to ignore, by mount point or device: `["/media/*"]`."""
    ignore_hardware: Patterns = []
    """Drives, arrays, pools and sensors to ignore, by name or serial number."""
    ignore_unwatched: Patterns = []
    """Monitoring gaps to ignore, by their subject in `qd unwatched`: `["docker"]`."""
    never_restart: Patterns = []
    """Units that patching never restarts: `["vault"]`."""
    back_within: str | int | float | None = None
    """How long a host may stay offline after a shutdown before it is declared dead: at least `"5s"`, or `"never"`. With
    `"never"`, even a power cut raises no alert."""
    disk_full: Annotated[float, Meta(ge=1, le=100)] | None = None
    """Usage, in percent, at which a file system is `full`. Replaces the default threshold."""
    check_images: bool | None = None
    """Ask registries once a day whether the images of running containers have an update. Default: false."""


class RouteSpec(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A rule that sends alerts to contacts. An alert must meet all of the rule's conditions."""

    to: Annotated[list[ContactOrUrl], Meta(min_length=1, max_length=64)]
    """Contact names, or URLs without credentials."""
    on: str = ""
    """Only alerts about these hosts, as a selector: `tag.role=db`."""
    alerts: Names | None = None
    """Only the alerts with these names. Default: all built-in alerts whose rule doesn't set `to`."""
    checks: Names | None = None
    """Only alerts about these checks: `["shop-*"]`."""
    severity: Severity | None = None
    """Only alerts of this severity."""
    hours: Annotated[str, Meta(max_length=64)] | None = None
    """The time of day in which notifications are sent: `"08:00-22:00"`. May cross midnight. Needs `timezone`."""
    timezone: Annotated[str, Meta(max_length=64)] | None = None
    """The time zone of `hours`: `"Europe/Berlin"`."""
    after: str | int | float | None = None
    """Escalation: notify only if the alert has fired this long without being acknowledged or silenced: `"15m"`."""


class SilenceSpec(
    msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, rename={"for_": "for"}
):
    """A recurring maintenance window that delays notifications about the selected hosts. Their services keep running."""

    on: str
    """The hosts, as a selector: `node=backup`, or `all`."""
    schedule: Annotated[str, Meta(max_length=256)]
    """Cron schedule for the start of the window."""
    for_: str | int | float
    """The length of the window: `"8h"`; at most a week."""
    timezone: Annotated[str, Meta(max_length=64)]
    """The schedule's time zone: `"Europe/Berlin"`."""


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
