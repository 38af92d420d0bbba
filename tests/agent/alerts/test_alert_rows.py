"""Tests what `qd alerts` tells about the operator who acked or silenced an alert."""

from __future__ import annotations

from typing import Any

import pytest

from agent.alerts.alert_methods import with_operator
from agent.alerts.alert_silence import alert_locator, silences_by_alert
from agent.core.chain.admin.admin_state import Acked, AdminState, Silence

OWN = alert_locator("k3f9a2", "host down", "web-1")
RACK = "fleet tag.rack=3"
ROW = {"id": "k3f9a2", "state": "firing"}


@pytest.mark.parametrize(
    ("row", "acked", "silence", "reported"),
    [
        (ROW, False, None, ("firing", None, None, None)),
        (ROW, True, None, ("acked", "ops1", "mine", None)),
        (ROW, False, OWN, ("silenced", "ops2", "new disk", OWN)),
        (ROW, True, OWN, ("acked", "ops1", "mine", OWN)),
        (ROW, False, RACK, ("firing", None, None, None)),
        ({**ROW, "state": "silenced", "silence": RACK}, False, RACK, ("silenced", "ops2", "new disk", RACK)),
        ({**ROW, "state": "silenced"}, False, None, ("silenced", None, None, None)),
        ({**ROW, "id": "other"}, True, OWN, ("firing", None, None, None)),
        ({**ROW, "state": "over"}, True, OWN, ("over", None, None, None)),
    ],
)
def test_row_names_who_muted_the_alert(
    row: dict[str, Any], acked: bool, silence: str | None, reported: tuple[str | None, ...]
) -> None:
    state = AdminState(
        acks={"k3f9a2": Acked("ops1", 1_000, "mine")} if acked else {},
        silences={silence: Silence(silence, 9_000, "ops2", 2_000, "new disk")} if silence else {},
    )
    found = with_operator(row, state, silences_by_alert(state.silences.values(), 3_000), 3_000)
    assert tuple(found[key] for key in ("state", "operator", "note", "silence")) == reported
    assert found["operator_ms"] == ({"ops1": 2_000, "ops2": 1_000}.get(found["operator"]))
