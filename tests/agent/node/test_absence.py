"""How long a node may be gone after its goodbye, before others count it as dead."""

from typing import Any

import pytest

from agent.chain.admin.admin_state import Planned
from agent.node.absence import absence_after_goodbye_s
from agent.programs.reconciler.maintenance import Maintenance
from agent.programs.reconciler.node_lifecycle import Drain, NodeLifecycle
from agent.protocol.maintenance_state import MaintenanceState
from agent.protocol.settings.config import load

NOW_MS = 1_800_000_000_000
DRAINED = {"drain": Drain(0, 0, "ops1", None)}
IN_MAINTENANCE = {"maintenance": Maintenance(MaintenanceState.MAINTENANCE)}


def planned(*names: str, left_s: int | None) -> dict[str, Planned]:
    until_ms = None if left_s is None else NOW_MS + left_s * 1000
    return {name: Planned("ops1", NOW_MS, None, until_ms) for name in names}


@pytest.mark.parametrize(
    ("settings", "life", "begun", "killed", "seconds"),
    [
        ({}, {}, {}, False, 180),
        ({"back_within": "1h"}, {}, {}, False, 3600),
        ({"back_within": "never"}, {}, {}, False, 0),
        ({"kind": "console"}, {}, {}, False, 0),
        ({"workstation": True}, {}, {}, False, 0),
        ({}, {}, {}, True, 0),
        ({}, {"cordon": True}, planned("cordon", left_s=None), False, 180),
        ({}, DRAINED, {}, False, 180),
        ({}, DRAINED, planned("drain", left_s=None), False, 3600),
        ({}, DRAINED, planned("drain", left_s=7200), False, 7200),
        ({}, DRAINED, planned("drain", left_s=-60), False, 180),
        ({}, IN_MAINTENANCE, planned("maintenance", left_s=7200), False, 7200),
        ({}, DRAINED | IN_MAINTENANCE, planned("maintenance", left_s=7200), False, 7200),
        ({"back_within": "never"}, DRAINED, planned("drain", left_s=7200), False, 0),
    ],
)
def test_node_that_was_taken_out_is_not_missed_until_its_planned_end(
    settings: dict[str, Any], life: dict[str, Any], begun: dict[str, Planned], killed: bool, seconds: int
) -> None:
    given = load({"mesh": "alpha", **settings}, None, {})
    assert absence_after_goodbye_s(given, NodeLifecycle(**life), begun, NOW_MS, killed=killed) == seconds


def test_host_that_a_job_reboots_may_be_gone_for_ten_minutes_or_its_back_within() -> None:
    given, life = load({"mesh": "alpha"}, None, {}), NodeLifecycle(**DRAINED)
    assert absence_after_goodbye_s(given, life, {}, NOW_MS, killed=False, rebooting=True) == 600
    slow = load({"mesh": "alpha", "back_within": "30m"}, None, {})
    assert absence_after_goodbye_s(slow, life, {}, NOW_MS, killed=False, rebooting=True) == 1800
    never = load({"mesh": "alpha", "back_within": "never"}, None, {})
    assert absence_after_goodbye_s(never, life, {}, NOW_MS, killed=False, rebooting=True) == 0
