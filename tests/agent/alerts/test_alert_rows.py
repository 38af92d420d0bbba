"""Tests what `qd alerts` tells about who was notified of an alert, and who acked or silenced it."""

from typing import Any

import pytest

from agent.alerts.records.alert_record import Alert
from agent.alerts.silence.alert_silence import alert_locator, silences_by_alert
from agent.alerts.wiring.alert_methods import alert_row, with_operator
from agent.chain.admin.admin_state import Acked, AdminState, Silence
from agent.views.lists.alerts import VIEW, AlertRow
from agent.views.tables.column_layout import layout
from agent.views.tables.table import CellContext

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


def test_row_names_only_receivers_that_have_the_message() -> None:
    alert = Alert(id="k3f9a2", name="x", row="r", subject="s", began_ms=1, told_ms=5, notified={"prog": 5})
    row = AlertRow(
        alert_row(alert, "lab", ["phone", "prog"], AdminState(), 9) | {"not_sent": "phone: 500"}, 0.0
    )
    assert row.notified_text().startswith("prog ") and row.detail(0.0) == "not sent to phone: 500"


@pytest.mark.parametrize(("cells", "keys"), [(80, {"text"}), (160, {"text", "subject", "id", "told"})])
def test_long_text_leaves_room_for_the_name_of_an_alert(cells: int, keys: set[str]) -> None:
    row = AlertRow({**ROW, "name": "certificate expires", "subject": "web-1", "text": "long " * 60}, 0.0)
    placed = layout(VIEW.new_table().columns, cells, CellContext(), [row])
    widths = {each.column.key: each.width for each in placed}
    assert widths["name"] == len(row.name) and keys <= widths.keys()
