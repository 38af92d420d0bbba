"""What a summary says about the hosts of its mesh."""

from typing import Any

import pytest

from agent.chain.admin.admin_state import Planned
from agent.mesh.federation.host_report import running_host_grace_s
from discovery.lifecycle import State
from tests.discovery.test_member import record

NOW_MS = 10_000_000
OPEN_ENDED = Planned("ann", 0)
FOR_AN_HOUR = Planned("ann", 0, until_ms=NOW_MS + 3_600_000)
OVERDUE = Planned("ann", 0, until_ms=NOW_MS - 1)


@pytest.mark.parametrize(
    ("fields", "planned", "may_be_stopping", "grace_s"),
    [
        ({"back_within_s": 180}, {}, False, 0),
        ({"back_within_s": 180}, {}, True, 180),
        ({"back_within_s": 0}, {}, True, None),
        ({"back_within_s": 0}, {}, False, None),
        ({"state": State.UPDATING}, {"cordon": OPEN_ENDED}, False, 0),
        ({"state": State.DRAINING}, {"drain": OPEN_ENDED}, False, 0),
        ({"state": State.DRAINING}, {"drain": Planned("ann", NOW_MS - 600_000)}, False, 3_000),
        ({"maintenance": "maintenance"}, {"maintenance": FOR_AN_HOUR}, False, 3_600),
        ({"maintenance": "maintenance"}, {"maintenance": OVERDUE}, False, 0),
        ({"maintenance": "drain_failed"}, {"maintenance": OPEN_ENDED}, False, 0),
    ],
)
def test_running_host_may_go_silent_only_as_planned(
    fields: dict[str, Any], planned: dict[str, Planned], may_be_stopping: bool, grace_s: int | None
) -> None:
    assert running_host_grace_s(record(**fields), planned, NOW_MS, may_be_stopping=may_be_stopping) == grace_s
