"""The program of an agent that fetches the lists for alerts only after news: `python calm_agent.py FOLDER FLAGS…`.

FOLDER has the file `calm` while the sender of alerts plans no fetch. Only the host with the first name keeps the checks.
"""

import sys
import time
from pathlib import Path
from typing import Any

if __name__ == "__main__":
    from agent.alerts.collect import poll_schedule
    from agent.alerts.election import candidacy
    from agent.alerts.track import tracker
    from agent.alerts.wiring import alert_manager
    from agent.checks import check_methods, probers
    from agent.cli import main
    from agent.node import upkeep

    marker, fetched = Path(sys.argv.pop(1)) / "calm", poll_schedule.PollSchedule.fetched

    def note_calm(polls: poll_schedule.PollSchedule, *args: Any, notifies: bool, **more: Any) -> None:
        fetched(polls, *args, notifies=notifies, **more)
        if notifies and polls.next_s > time.monotonic() + 600:
            marker.touch()
        elif notifies:
            marker.unlink(missing_ok=True)

    poll_schedule.PollSchedule.fetched = note_calm  # type: ignore[method-assign, assignment]
    poll_schedule.IDLE_AFTER_S = 2.0
    poll_schedule.IDLE_EVERY_S = poll_schedule.HEALTHY_EVERY_S = poll_schedule.UNWATCHED_EVERY_S = 86_400.0
    poll_schedule.EVERY_S["checks"] = upkeep.UPKEEP_S = 0.5
    upkeep.ANNOUNCE_INTERVAL_MIN_S = tracker.RESOLVE_DELAY_S = 0.0
    alert_manager.SETTLE_S = candidacy.AGREE_S = 1.0
    check_methods.AGGREGATOR_TIMEOUT_S = 60.0  # a timeout on a busy machine would start idling too early
    probers.AGGREGATORS, probers._weight = 1, lambda subject, host: host.name.encode()
    main()
