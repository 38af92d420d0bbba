"""Gives the time within which a trouble has to reach a contact, for the drills and the simulators alike.

The figures are those of the manual, not of the code, so that a slower agent misses its bound.
"""

MARGIN_S = 30
FOR_S = {
    "host down": 30,
    "unplanned reboot": 0,
    "service failed": 60,
    "out of memory": 0,
    "disk full": 60,
    "hardware failing": 60,
    "check failed": 0,
    "check warning": 600,
    "certificate expires": 0,
    "job failed": 10,
    "patch report": 0,
    "undo failed": 0,
    "not watched": 900,
    "data lost": 30,
    "revocation refused": 30,
    "revoked key used": 0,
}
"""The `for` of each built-in alert, as in docs/guides/alerts.md."""

# The times to notice a trouble.
DEATH_S = 7  # measured.md: a pulled cable, in the worst run
LONE_DEATH_S = 30  # states.md: no other host can confirm the loss
HANG_S = 15  # states.md: an agent that hangs on a living host
LIST_S = 5  # the sender fetches a list this often
CRASH_S = 35  # a container, or a unit that systemd restarts: the agent looks every 30 s
RESTART_LOOP_S = 60  # detection.md: a loop with status 0
EXPECTED_S = 600  # detection.md: the run after which a service is expected
EXPECTED_LAG_S = 30  # detection.md: the time in which the agent notices that
STRANDED_S = (
    300  # detection.md: the wait for a service that was recreated, or stopped with a crashed dependency
)
HUNG_JOB_S = 180  # detection.md: a timer job without CPU use or I/O
DISK_S = 45  # disks.md
BOOT_WAIT_S = 300  # disks.md: nothing is missing so soon after a boot
ARRAY_S, POOL_S = 60, 1800  # disks.md: a lost member; errors that only ZFS has counted
LOG_S = 60 + ARRAY_S  # detection.md: errors in two different minutes
UNWATCHED_S = 45  # from the reading that failed to its row
TWINS_END_S = 180  # storage.md: from the stop of a clone until its node accepts commands again
ASK_SYSTEMD_S, ASK_ENGINE_S = 60, 30  # detection.md: the time between the readings of an idle agent
BACK_WITHIN_S = 180  # states.md: a host that was shut down
POWER_CUT_S = 180  # delivery.md: the wait for all hosts
JOB_HEALTH_S = 300  # jobs.md: a host has to be as well as before
MISSED_S = 10  # from the close of a window that couldn't begin to its row
JOB_GRACE_S = 30  # alerts.md: a host's alerts stay muted this long after its turn
JOB_REBOOT_S = 600  # jobs.md: a host has to be back


def check_notice_s(every_s: float, failures: int = 2) -> float:
    """Returns the time until a check is down: its failures in a row, of which the last may take the default timeout."""
    return failures * every_s + min(every_s, 10)


def bound_s(alert: str, notice_s: float, for_s: float | None = None) -> float:
    """Returns the time from a trouble to its message. `for_s` replaces the `for` of the built-in alert."""
    return (FOR_S[alert] if for_s is None else for_s) + notice_s + MARGIN_S
