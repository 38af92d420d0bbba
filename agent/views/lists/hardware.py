"""Defines the hardware view: the drives, RAID arrays, pools and sensors of all hosts, problems first."""

import re

from agent.protocol.lists.hardware import HARDWARE, KINDS, STATES, ListedHardware
from agent.protocol.lists.list_spec import AnyRow
from agent.text.safe_text import shorten_reason
from agent.views.drawing.glyphs import UNSEEN
from agent.views.tables.list_view import Fields, ListRow, States, list_view, or_blank
from agent.views.tables.polled_rows import PolledRows
from agent.views.tables.table import text_cell
from agent.views.tables.view_spec import PolledView

VERDICTS = States(
    {"failing": "dead", "warning": "degraded", "unknown": UNSEEN, "ok": "alive"}, ("failing", "warning")
)


class HardwareRow(ListRow[ListedHardware]):
    """A row of the hardware view: one drive, array, pool or sensor."""

    __slots__ = ()

    def __init__(self, row: AnyRow, now: float) -> None:
        super().__init__(HARDWARE, row, now)

    @property
    def degrees(self) -> str:
        celsius = self.fields.temperature
        return "" if celsius is None else f"{celsius:.0f} °C"

    def paragraph(self, now: float) -> str:
        return self.problems[0].text


def hardware_key(row: HardwareRow) -> tuple[object, ...]:
    """Returns the sort key: state, node, kind and name. Names sort naturally, so `md2` comes before `md10`."""
    state = row.fields.state
    kind = row.fields.kind
    name = re.sub(r"\d+", lambda number: number[0].zfill(8), row.name)
    return STATES.index(state) if state in STATES else 0, row.node, (*KINDS, kind).index(kind), name


field: Fields[HardwareRow] = Fields(HARDWARE)
VIEW: PolledView[HardwareRow] = list_view(
    HARDWARE,
    field("node", "", (6, 40), 0, role="name", grows=(3,)),
    field.mesh(),
    field("kind", "", (6,), 4),
    field("name", "", (10, 40), 0, grows=(2,)),
    field("state", "", (7,), 0, cell=VERDICTS.cell),
    field("temperature", "TEMP", (6,), 2, cell=text_cell(lambda row: row.degrees), needs="temperature"),
    field("age_ms", priority=3),
    or_blank(field("model", "", (8, 32), 5, needs="model")),
    or_blank(field("reason", "", (20, 60, 400), 0, cut=shorten_reason, grows=(1, 6))),
    model=lambda: PolledRows(HardwareRow),
    order=hardware_key,
    lead=VERDICTS.lead,
    summary=VERDICTS.summary,
    noun=("device", "devices"),
    none="no drives, arrays, pools or sensors",
    empty=("no drives, arrays, pools or sensors", "virtual machines have none; `:disks` lists file systems"),
)
