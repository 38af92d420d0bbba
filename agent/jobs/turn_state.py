"""Progress of this host in a job, as it is kept on disk."""

import logging
import re
import shutil
from collections.abc import Collection, Sequence
from pathlib import Path
from typing import Literal

import msgspec

from agent.jobs.job_state import PACKAGES_CHARS, ImageReport, Stage
from discovery.error_log import log_and_ignore
from discovery.wording import some_names

logger = logging.getLogger(__name__)

STATE_FILE = "round.json"
COMMAND_FOLDER = "command"
type Result = Literal["done", "timed_out", "refused", "unreachable"]


class TurnState(msgspec.Struct, kw_only=True):
    """Progress of this host in one rolling job, as stored on disk. A new field needs a default."""

    job: str
    began_ms: int
    attempt: int = 0
    """Number of times that an operator has retried the job on this host."""
    stage: Stage = "begin"
    services: list[str] | None = None
    """Services that ran before the job, as `KIND:NAME` or `guest:ID`. None until this baseline is recorded."""
    daemons: dict[str, int] = {}
    """For each daemon that ran here before the job, the number of healthy copies on nodes outside this host's
    batch."""
    ports: dict[str, list[int]] = {}
    """TCP ports on which each service and daemon listened before the job, by `KIND:NAME`."""
    wildcards: dict[str, list[str]] = {}
    """The listeners among `ports` that were bound to all addresses of a family, such as `0.0.0.0:22`."""
    checks: list[str] = []
    """URL checks that were up before the job."""
    commands: list[str] = []
    """Command checks that passed on this host before the job."""
    by_hand: list[str] = []
    """Manually started services that ran before the job, and that a reboot won't start again."""
    may_exit: list[str] = []
    """Entries of `services` that may end without an error: oneshots, and services that exit when idle."""
    not_at_boot: list[str] = []
    """Entries of `services` that are not configured to start at boot."""
    restorable: list[str] = []
    """Services that don't start at boot, but may be started again after a reboot, in the order for that."""
    mounts: list[str] = []
    """Mount points of the file systems on which the `restorable` services may keep their data."""
    unrestored: list[str] = []
    """Entries of `restorable` that a reboot has stopped, and that no job has started yet."""
    restored: list[str] = []
    """Names of the services that were started again after the reboot."""
    enabled: list[str] = []
    """Entries of `services` that were enabled."""
    healthy: list[str] = []
    """Containers in `services` that were healthy or had no health check, and guests that weren't paused."""
    start_delays_ms: int = 0
    """Sum of the pauses that the hypervisors make between the starts of their guests."""
    namespace_owners: dict[str, str] = {}
    """For each container that shared the namespace of another, the name of that other container."""
    support_units: list[str] = []
    """systemd mounts, sockets, timers and paths that were active before the job."""
    clusters: dict[str, dict[str, int]] = {}
    """The problems that Ceph and Proxmox had before the job, as `read_clusters` counts them."""
    baseline_boot: str = ""
    """The kernel's boot id when the pre-job state of the services was recorded."""
    failed_turn: TurnState | None = None
    """This host's turn in an earlier job that did the same work and failed. Its baseline is added to this turn's."""
    gate_from_ms: int | None = None
    """Time at which the health gate first ran in this attempt."""
    drained: bool = False
    """True if this job drained the host, and so has to resume it."""
    status: int | None = None
    output: str | None = None
    """Last output lines of the job's command."""
    packages: list[str] = []
    """Display text of each package that a patch job upgrades."""
    remark: str | None = None
    """Message for the operator: what a patch job could not fetch or install, and which kernels it removed."""
    unread: list[str] = []
    """Sources of packages that could not be fetched."""
    restarted: list[str] = []
    """Units that were restarted because they ran replaced code."""
    stale: list[str] = []
    """Units that still run code which an upgrade has replaced."""
    kernel: str = ""
    """Release of the kernel that ran when the first attempt began."""
    skips_packages: bool = False
    """True if a patch window has only images to update on this host, which needs no drain or reboot."""
    images: ImageReport | None = None
    image_work: Literal["planned", "switched"] | None = None
    """Progress of this attempt's image changes; None if there are none."""
    image_summary: str | None = None
    image_notes: list[str] = []
    """Messages for the operator, such as why a service is held back."""
    switched: list[str] = []
    """The units and containers whose image the job changes, as `KIND:NAME`."""
    switched_names: list[str] = []
    """All names by which a later image job can select the same services."""
    left_out: str | None = None
    """Reason why a scheduled patch job skipped this host."""
    rebooted: bool = False
    boot: str = ""
    """The kernel's boot id when the job requested the reboot; empty before that."""
    went_down: bool = False
    """True once the agent was stopped for the reboot."""
    turn_from_ms: int | None = None
    """Start time of this host's drain or command, shifted forward by the time spent waiting for blocking programs."""
    waits_from_ms: int | None = None
    """Start time of the current wait for blocking programs, or None."""
    result: Result | None = None
    reason: str | None = None

    def next_attempt(self, attempt: int, now_ms: int) -> TurnState:
        """Returns the initial state for a new attempt. The health baseline of the first attempt is kept, so that a
        service which an earlier attempt broke still has to recover."""
        return TurnState(
            job=self.job,
            began_ms=now_ms,
            attempt=attempt,
            services=self.services,
            daemons=self.daemons,
            ports=self.ports,
            wildcards=self.wildcards,
            checks=self.checks,
            commands=self.commands,
            by_hand=self.by_hand,
            may_exit=self.may_exit,
            not_at_boot=self.not_at_boot,
            restorable=self.restorable,
            mounts=self.mounts,
            unrestored=self.unrestored,
            enabled=self.enabled,
            healthy=self.healthy,
            start_delays_ms=self.start_delays_ms,
            namespace_owners=self.namespace_owners,
            support_units=self.support_units,
            clusters=self.clusters,
            baseline_boot=self.baseline_boot,
            failed_turn=self.failed_turn,
            drained=self.drained,
            packages=self.packages,
            kernel=self.kernel,
            images=self.images,
            switched=self.switched,
            switched_names=self.switched_names,
        )


class TurnFailed(Exception):
    """Raised when this host's part of a rolling job fails, which stops the job."""

    def __init__(self, result: Result, reason: str, blamed: Collection[str] = ()) -> None:
        super().__init__(reason)
        self.result = result
        self.blamed = blamed
        """Names of everything that failed the health gate. The reason lists only the first few."""


def packages_text(packages: Sequence[str], failure: str = "", chars: int = PACKAGES_CHARS) -> str:
    """Lists as many packages as fit in `chars`.

    Packages related to the `failure` message come first, such as `nginx-common` if the message names `nginx.service`.
    """
    words = {_stem(word) for word in failure.split()}
    ordered = sorted(packages, key=lambda package: _stem(package) not in words)
    texts = (some_names(ordered, most) for most in range(min(len(ordered), chars // 8), 1, -1))
    return next((text for text in texts if len(text) <= chars), some_names(ordered, 1)[:chars])


def _stem(name: str) -> str:
    return re.split(r"[^a-z]", name.lower(), maxsplit=1)[0] or name


def stored_turns(folder: Path) -> list[TurnState]:
    """Returns this host's stored progress in each job, oldest first. Skips unreadable files."""
    found = []
    for path in sorted(folder.glob(f"*/{STATE_FILE}")):
        with log_and_ignore(logger, "reading a job's saved progress", OSError, msgspec.MsgspecError):
            found.append(msgspec.json.decode(path.read_bytes(), type=TurnState))
    return found


def delete_old_turns(folder: Path, keep: int) -> None:
    """Deletes the stored progress and command output of all but the newest `keep` jobs. Job ids sort by time."""
    for old in sorted(path for path in folder.glob("*") if path.is_dir())[:-keep]:
        shutil.rmtree(old, ignore_errors=True)
