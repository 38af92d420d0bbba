"""Combines Proxmox's files with the kernel's view to describe each guest.

Only the kernel decides whether a guest runs. The samples of `pvestatd` add usage, uptime and pauses.
"""

import logging
import time
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path

import msgspec
from msgspec.structs import replace

from agent.host.services.guests.guest import Backup, Guest, GuestState, GuestType, Stop
from agent.host.services.guests.guest_files import running_lxc_folders
from agent.host.services.guests.proxmox.cluster_files import ClusterFiles, ClusterState
from agent.host.services.guests.proxmox.cluster_formats import GuestConfig, Placement, Sample
from agent.host.services.guests.proxmox.stop_causes import Downtime, find_stop, locking_task, running_task
from agent.host.services.guests.proxmox.task_log import TaskLog
from agent.host.services.guests.proxmox.vm_processes import VmProcess, find_vm_process
from agent.system.processes.machine import machine

logger = logging.getLogger(__name__)

SAMPLE_MAX_AGE_S = 90
"""Age at which a sample is stale. If `pvestatd` hangs, its last samples stay in `.rrd` for five minutes."""
STALE_SAMPLES = (
    "proxmox: the statistics in /etc/pve/.rrd are stale, so a paused guest would go unnoticed; "
    "`systemctl status pvestatd` shows why"
)
_GUEST_TYPES: Mapping[str, GuestType] = {"qemu": "vm", "lxc": "container"}
_QEMU_STATES: Mapping[str, tuple[GuestState, str]] = {
    "paused": ("paused", ""),
    "prelaunch": ("paused", ""),
    "suspended": ("paused", "suspended to memory"),
    "io-error": ("failed", "paused after an I/O error; its storage may be full"),
    "internal-error": ("failed", "paused after an internal error of QEMU"),
    "guest-panicked": ("failed", "its kernel panicked"),
    "watchdog": ("failed", "paused by its watchdog"),
}
"""State and reason for each run state in which a live QEMU process doesn't execute its guest."""
_HA_OPERATIONS = {
    "migrate": "migration",
    "relocate": "migration",
    "request_start": "start",
    "request_start_balance": "start",
    "request_stop": "stop",
}


class _Poll(msgspec.Struct, frozen=True, kw_only=True):
    """Data that one poll shares among all guests. Times are Unix times."""

    now_s: float
    boot_s: float
    cores: float
    cluster: ClusterState
    samples: Mapping[str, Sample]
    lxc_folders: set[str]


class _Run(msgspec.Struct, kw_only=True):
    """The current run of a guest. Times are Unix times, except for `started_s`."""

    process: VmProcess | None
    started_s: float
    """Start of the run on CLOCK_BOOTTIME."""
    first_seen_s: float
    last_seen_s: float
    samples_from_s: float
    """Samples from before this time describe an earlier run."""
    status: str = ""
    """Status in the last valid sample. It outlasts the sample, because a hanging `pvestatd` is no recovery."""
    sample: Sample | None = None


class _Tracked(msgspec.Struct):
    """State of one guest that is kept between polls. Both `run` and `downtime` are None before the first poll."""

    config: GuestConfig = GuestConfig()
    is_leaving: bool = False
    """True if the guest's file has gone, because the guest is moving to another node. The next poll shows where."""
    run: _Run | None = None
    downtime: Downtime | None = None


class Proxmox:
    """`Hypervisor` backend for one Proxmox VE node."""

    def __init__(self, root: Path) -> None:
        self._root = root
        self._files = ClusterFiles(root)
        self._tasks = TaskLog(root)
        self._tracked: dict[str, _Tracked] = {}
        self.gap = ""

    def read(self) -> Sequence[Guest]:
        cluster = self._files.read_state()
        local = {id_: each for id_, each in cluster.placements.items() if each.node == cluster.node}
        samples = self._files.read_samples(local)
        has_containers = any(placement.type == "lxc" for placement in local.values())
        now_s = time.time()
        poll = _Poll(
            now_s=now_s,
            boot_s=now_s - time.clock_gettime(time.CLOCK_BOOTTIME),
            cores=machine().cores(),
            cluster=cluster,
            samples=samples or {},
            lxc_folders=running_lxc_folders(self._root) if has_containers else set(),
        )
        self._tracked = {id_: self._track(id_, placement, poll) for id_, placement in local.items()}
        self.gap = STALE_SAMPLES if samples is not None and self._are_samples_stale(poll) else ""

        listed = {id_: each for id_, each in self._tracked.items() if not each.config.is_template}
        # The tasks are read last, so that they include the request behind each stop that this poll has seen.
        self._tasks.refresh()
        guests = [self._describe(id_, tracked, poll) for id_, tracked in listed.items()]
        _add_boot_delay(guests, cluster.boot_delay_s)
        return guests + _guests_elsewhere(cluster)

    def guest_ids(self) -> Collection[str]:
        return self._tracked.keys()

    def backups_after(self, last_id: str | None) -> Sequence[Backup]:
        return self._tasks.backups_after(last_id)

    def commands(self, verb: str, guest: Guest) -> list[list[str]]:
        # The unit of a container is never used, because it bypasses locks and HA.
        program = "qm" if guest.type == "vm" else "pct"
        is_halted = guest.state in ("paused", "failed") and guest.pid is not None
        if verb == "stop":
            subcommands = ["shutdown"]
        elif verb == "restart" and (guest.state == "running" or is_halted):
            subcommands = ["reboot"]
        else:
            subcommands = [] if is_halted else ["start"]
        if is_halted:
            subcommands.insert(0, "resume")  # a paused VM can't react to a shutdown request
        return [[program, subcommand, guest.id] for subcommand in subcommands]

    def _track(self, guest_id: str, placement: Placement, poll: _Poll) -> _Tracked:
        """Updates the stored configuration of a guest, and records whether the guest has started or stopped."""
        tracked = self._tracked.get(guest_id) or _Tracked()
        previous = tracked.run
        run = self._current_run(guest_id, placement, tracked, poll)
        # A lock can be newer than the version in `.vmlist`, which was read before the guest's process.
        needs_fresh_config = run is not previous or bool(tracked.config.lock) or tracked.is_leaving
        config = self._files.read_config(guest_id, placement, force=needs_fresh_config)
        tracked.config = config or tracked.config
        tracked.is_leaving = config is None

        if run is not None:
            _update_run(run, poll.samples.get(guest_id), poll)
            if previous is None and _may_run_only_for_backup(run, tracked):
                run = None
        if run is not None:
            tracked.downtime = None
        elif previous is not None:
            logger.debug("guest %s has stopped", guest_id)
            tracked.downtime = Downtime(poll.now_s, previous.first_seen_s, previous.last_seen_s)
        elif tracked.downtime is None:
            tracked.downtime = Downtime(poll.now_s)
        tracked.run = run
        return tracked

    def _current_run(
        self, guest_id: str, placement: Placement, tracked: _Tracked, poll: _Poll
    ) -> _Run | None:
        """Returns the tracked run if it continues, a new run if the guest has started, or None if the guest is down."""
        run = tracked.run
        if placement.type == "lxc":
            if f"/var/lib/lxc/{guest_id}" not in poll.lxc_folders:
                return None
            return run or _new_run(None, tracked, poll)

        if run is not None and run.process is not None and run.process.is_alive():
            return run
        process = find_vm_process(self._root, guest_id, poll.boot_s)
        if process is None:
            return None
        sample = poll.samples.get(guest_id)
        stopped_at_s = sample.at_s if sample is not None and sample.status == "stopped" else 0
        # Samples have whole seconds. One from before the process started says nothing about that process.
        is_other_program = not process.is_identified and stopped_at_s >= int(poll.boot_s + process.started_s)
        return None if is_other_program else _new_run(process, tracked, poll)

    def _are_samples_stale(self, poll: _Poll) -> bool:
        """Returns True if no guest has recent metrics, although `pvestatd` has had time to write them."""
        if poll.samples:
            return not any(_is_fresh(sample, poll) for sample in poll.samples.values())
        overdue_start_s = poll.now_s - poll.boot_s - SAMPLE_MAX_AGE_S
        return any(each.run and each.run.started_s < overdue_start_s for each in self._tracked.values())

    def _describe(self, guest_id: str, tracked: _Tracked, poll: _Poll) -> Guest:
        config = tracked.config
        guest_type = _GUEST_TYPES[poll.cluster.placements[guest_id].type]
        is_vm = guest_type == "vm"
        guest = Guest(
            id=guest_id,
            name=config.name or f"{'VM' if is_vm else 'CT'}{guest_id}",
            type=guest_type,
            state="stopped",
            autostart=poll.cluster.ha_wants_running.get(guest_id, config.onboot),  # HA ignores `onboot`
            may_be_restored=guest_id not in poll.cluster.ha_wants_running,
            start_delay_ms=config.start_delay_s * 1000,
            busy=self._operation(guest_id, tracked, poll),
            unit="" if is_vm else f"pve-container@{guest_id}.service",
            cgroup=f"qemu.slice/{guest_id}.scope" if is_vm else f"lxc/{guest_id}",
        )
        if tracked.run is not None:
            return _with_run(guest, tracked.run, poll)
        assert tracked.downtime is not None
        return self._with_stop(guest, config.lock, tracked.downtime, poll)

    def _operation(self, guest_id: str, tracked: _Tracked, poll: _Poll) -> str:
        """Returns the operation in progress on a guest, or "". A lock counts only while the task that took it runs."""
        if tracked.is_leaving:
            return "migrate"
        lock = tracked.config.lock
        if lock and locking_task(self._tasks, guest_id, lock, poll.boot_s) is not None:
            return lock
        return _HA_OPERATIONS.get(poll.cluster.ha_states.get(guest_id, ""), "")

    def _with_stop(self, guest: Guest, lock: str, downtime: Downtime, poll: _Poll) -> Guest:
        """Returns a stopped guest with the evidence for why it is down."""
        cluster = poll.cluster
        stop = find_stop(self._tasks, guest.id, downtime, poll.boot_s)
        is_requested = stop is not None and stop.cause == "requested"
        if lock == "suspended":  # this lock stays until the guest is started again
            return replace(
                guest, busy="", stop=stop if is_requested else Stop("requested", reason="hibernated")
            )
        if cluster.ha_wants_running.get(guest.id) is False and not is_requested:
            return replace(guest, stop=Stop("requested", reason="stopped through HA"))
        if guest.autostart and cluster.ha_states.get(guest.id) == "error":
            return replace(
                guest, state="failed", reason="in HA's error state; `ha-manager status` shows more"
            )
        if not cluster.has_quorum:
            # `startall` waits for a quorum without a timeout, so that task must not delay the alert.
            return replace(guest, stop=stop, reason="the cluster has no quorum")

        task = running_task(self._tasks, guest.id, poll.now_s, poll.boot_s)
        if task is not None and not guest.busy:
            return replace(guest, stop=stop, busy=task.action, busy_since_ms=task.start_s * 1000)
        if lock and not guest.busy:
            unlock = f"{'qm' if guest.type == 'vm' else 'pct'} unlock {guest.id}"
            return replace(
                guest, stop=stop, reason=f"a finished task has left the lock `{lock}`; run `{unlock}`"
            )
        return replace(guest, stop=stop)


def _new_run(process: VmProcess | None, tracked: _Tracked, poll: _Poll) -> _Run:
    started_s = process.started_s if process else poll.now_s - poll.boot_s
    has_history = tracked.run is not None or tracked.downtime is not None
    return _Run(
        process=process,
        started_s=started_s,
        first_seen_s=poll.now_s,
        last_seen_s=poll.now_s,
        samples_from_s=poll.boot_s + started_s if has_history else 0,
    )


def _is_fresh(sample: Sample, poll: _Poll) -> bool:
    return abs(poll.now_s - sample.at_s) <= SAMPLE_MAX_AGE_S


def _update_run(run: _Run, sample: Sample | None, poll: _Poll) -> None:
    """Records that a guest is still running, and applies its `pvestatd` sample unless that is from an earlier run."""
    run.last_seen_s = poll.now_s
    # These times would be in the future after the clock was set back.
    run.first_seen_s = min(run.first_seen_s, poll.now_s)
    run.samples_from_s = min(run.samples_from_s, poll.now_s)
    run.sample = None
    if sample is None or sample.status == "stopped" or sample.at_s < run.samples_from_s:
        return
    run.status = sample.status
    if _is_fresh(sample, poll):
        run.sample = sample
        if sample.uptime_s:
            run.started_s = min(sample.at_s, poll.now_s) - sample.uptime_s - poll.boot_s


def _may_run_only_for_backup(run: _Run, tracked: _Tracked) -> bool:
    """Returns True if a new QEMU process may belong to a backup, which starts a stopped VM paused to read its disks."""
    if run.process is None or tracked.config.lock != "backup":
        return False
    if run.status:
        return run.status in ("paused", "prelaunch")
    return tracked.downtime is not None


def _with_run(guest: Guest, run: _Run, poll: _Poll) -> Guest:
    state, reason = _QEMU_STATES.get(run.status, ("running", ""))
    used_cores = run.sample.used_cores if run.sample else None
    return replace(
        guest,
        state=state,
        reason=reason,
        started_s=run.started_s,
        pid=run.process.pid if run.process else None,
        cpu=None if used_cores is None else round(min(1.0, used_cores / poll.cores), 4),
        mem_bytes=run.sample.mem_bytes if run.sample else None,
    )


def _add_boot_delay(guests: list[Guest], delay_s: int) -> None:
    """Adds the node's boot delay to the start delay of one autostart guest. Callers use only the sum over all guests."""
    for position, guest in enumerate(guests):
        if guest.autostart:
            guests[position] = replace(guest, start_delay_ms=guest.start_delay_ms + delay_s * 1000)
            return


def _guests_elsewhere(cluster: ClusterState) -> list[Guest]:
    """Returns the guests of all other nodes. Any of them may have migrated while this agent was down."""
    return [
        Guest(id=id_, name=id_, type=_GUEST_TYPES[each.type], state="stopped", moved_to=each.node)
        for id_, each in cluster.placements.items()
        if each.node != cluster.node
    ]
