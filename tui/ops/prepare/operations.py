"""The input and the result of preparing an operation."""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Literal

import msgspec

from agent.protocol.api.jobs import ImagePlan, JobObstacle
from agent.protocol.lists.processes import ListedProcess
from agent.protocol.lists.services import ListedService
from agent.protocol.ops.job_args import ImageArgs
from agent.views.filters.locator import Locator
from agent.views.fleet.meshes import MeshRow
from agent.views.fleet.node_row import NodeRow
from agent.views.lists.alerts import AlertRow
from agent.views.lists.chains import ChainRow
from agent.views.lists.jobs import JobRow
from discovery.errors import Refused
from tui.model.ops.blast_radius import Forecast
from tui.model.ops.job_plan import JobOptions


@dataclass(frozen=True)
class NodeOperation:
    """A change of the state of nodes, such as a drain. `verb` is a key of `VERBS`."""

    verb: str
    node_ids: Sequence[str]
    fields: Mapping[str, Any] = field(default_factory=dict)
    at_once: bool = False
    """True to send an operation to all nodes in parallel, although it normally runs on one node at a time."""

    @property
    def has_remote_warnings(self) -> bool:
        """True if the preview may gain warnings from data that `read_details` fetches from the hosts."""
        return self.verb == "kill"


@dataclass(frozen=True)
class JobOperation:
    """A request for a rolling job, which patches hosts, reboots them or runs a command on them, batch by batch.

    `fields` has the key `patch` for patching, `images` for an update or rollback of images, and `argv` for a command.
    """

    fields: Mapping[str, Any]
    options: JobOptions
    node_ids: Sequence[str]
    is_named: bool = False
    """True if the user named each host. The job then keeps their order, and leaves none out."""
    is_shown: bool = True
    """False if nobody reads the preview, which then needn't use up a registry's rate limit."""

    @property
    def images(self) -> ImageArgs | None:
        return msgspec.convert(self.fields["images"], ImageArgs) if "images" in self.fields else None

    @property
    def verb(self) -> str:
        """The name of the `qd` command that starts this kind of job."""
        if "patch" in self.fields:
            return "patch"
        if self.images is not None:
            return self.images.verb
        return "run --rolling" if self.fields.get("argv") else "reboot"

    @property
    def has_remote_warnings(self) -> bool:
        options = self.options
        return "patch" in self.fields or "images" in self.fields or options.reboot != "never" or options.drain


@dataclass(frozen=True)
class CommandOperation:
    """A `run` or a `copy`. `summary` is the command line, or says what is copied."""

    verb: str
    node_ids: Sequence[str]
    summary: str
    in_turn: bool = False
    has_remote_warnings = False


@dataclass(frozen=True)
class ServiceTarget:
    """A daemon, systemd unit or container on a node. Except for daemons, `name` is prefixed with the kind of service."""

    node_id: str
    node: str
    name: str
    row: ListedService | None
    """The service's row in the service list, or None if the node has no such service."""
    error: str = ""
    """The reason why the row couldn't be read."""


@dataclass(frozen=True)
class ServiceOperation:
    """A command on services, such as a restart."""

    verb: str
    services: Sequence[ServiceTarget]
    received: Sequence[float] = ()
    """The times at which the rows of the services arrived."""
    has_remote_warnings = False

    @property
    def node_ids(self) -> Sequence[str]:
        return list(dict.fromkeys(service.node_id for service in self.services))


@dataclass(frozen=True)
class ProcessTarget:
    node_id: str
    node: str
    pid: int
    row: ListedProcess | None
    """The process's row in the list of processes, or None if the node doesn't show it."""

    def op_args(self, signal: str) -> dict[str, object]:
        """Returns the arguments of `stop_process`. Without `row`, they match no process, so the host explains the error."""
        row = self.row or ListedProcess(pid=self.pid)
        identity = {"start_ticks": row.start_ticks or 0, "boot": row.boot or ""}
        return {"pid": self.pid, "signal": signal, **identity}


@dataclass(frozen=True)
class ProcessOperation:
    """A signal to processes, `TERM` or `KILL`."""

    processes: Sequence[ProcessTarget]
    signal: str
    verb = "stop_process"
    has_remote_warnings = False

    @property
    def node_ids(self) -> Sequence[str]:
        return list(dict.fromkeys(process.node_id for process in self.processes))


class _MeshWide:
    """Base class for operations that apply to a whole mesh and have no target hosts, such as silencing alerts."""

    node_ids: Sequence[str] = ()
    has_remote_warnings = False


@dataclass(frozen=True)
class JobControlOperation(_MeshWide):
    """A `job_pause`, `job_resume` or `job_cancel`."""

    verb: str
    jobs: Sequence[JobRow]
    retry: bool = False


@dataclass(frozen=True)
class AlertOperation(_MeshWide):
    """An `ack` or a `silence` of single alerts."""

    verb: str
    alerts: Sequence[AlertRow]
    ends_silence: bool = False


@dataclass(frozen=True)
class SilenceOperation(_MeshWide):
    """A request to silence all current and future alerts about the hosts, checks or filters in `subjects`."""

    kind: Literal["host", "check", "filter"]
    subjects: Sequence[str]
    ends_silence: bool = False
    verb = "silence"


type MeshOperation = JobControlOperation | AlertOperation | SilenceOperation
type Operation = (
    NodeOperation | JobOperation | CommandOperation | ServiceOperation | ProcessOperation | MeshOperation
)


@dataclass(frozen=True)
class HostChoice:
    """How the user selected an operation's hosts."""

    host_filter: Locator | None = None
    """The filter that selected the hosts, or None if the user named each host."""
    offline: Sequence[str] = ()
    """Names of the selected hosts that are skipped because they are offline."""
    read_only: Sequence[str] = ()
    """Names of the selected hosts that are skipped because they are read-only."""


@dataclass(frozen=True)
class FleetView:
    """The nodes and meshes as the caller sees them at the monotonic time `now`."""

    rows: Mapping[str, NodeRow]
    meshes: Sequence[MeshRow] = ()
    now: float = 0.0
    receiver_id: str = ""
    """The node to which the operation is sent first."""
    console_id: str = ""
    """The node that an open console is connected to."""
    has_several_meshes: bool = False

    def mesh_option(self, mesh: str) -> str:
        """Returns ` --mesh NAME` if a suggested command needs that option."""
        return f" --mesh {mesh}" if self.has_several_meshes else ""

    def age_ms(self, received: Iterable[float]) -> float:
        """Returns the age of the oldest data, given the monotonic times at which its parts were received."""
        return (self.now - min(received, default=self.now)) * 1000

    def find_rows(self, node_ids: Sequence[str]) -> list[NodeRow]:
        """Returns the rows for these node ids, skipping unknown ids."""
        return [self.rows[node_id] for node_id in node_ids if node_id in self.rows]


@dataclass
class Details:
    """Data about an operation's targets that is not in the node list, and has to be fetched from the hosts."""

    daemons: dict[str, Sequence[str]] = field(default_factory=dict)
    """Names of the running daemons, by node id."""
    chains: list[ChainRow] = field(default_factory=list)
    held_copies: dict[str, str] = field(default_factory=dict)
    """For `drop_replicas`: a description of each chain that the node holds."""
    adopted: dict[tuple[str, str], ListedService] = field(default_factory=dict)
    """The unit or container that a daemon manages, by (node id, daemon name)."""
    broken_hosts: set[str] = field(default_factory=set)
    """Ids of the hosts on which the last patch job failed."""
    image_plans: dict[str, ImagePlan] = field(default_factory=dict)
    """What an image job would do, by node id."""
    role_refusal: Refused | None = None
    """The error of a request for which the operator's role is too low."""
    host_warnings: dict[str, list[str]] = field(default_factory=dict)
    """Warnings by node id."""
    job_obstacles: dict[str, JobObstacle] = field(default_factory=dict)
    """The reason why a host can never do a job, by node id."""
    warnings: list[str] = field(default_factory=list)


@dataclass(frozen=True)
class Prepared:
    forecast: Forecast
    """The effects, the warnings, and the confirmation that is needed."""
    batches: Sequence[Sequence[str]] = ()
    """For a job: the ids of the participating hosts, grouped into batches in execution order."""
    fields: Mapping[str, object] = field(default_factory=dict)
    """For a job: the arguments to send."""
    details: Details = field(default_factory=Details)
    """For a job: the data from its hosts, which a dry run prints."""
    refusal: Refused | None = None
    """Set if a host can never do the job. A dry run still shows the plan."""
