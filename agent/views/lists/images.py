"""Defines the images view: the running containers of all hosts, those with a pending image first."""

from agent.protocol.lists.images import IMAGE_STATES, IMAGES, ListedImage
from agent.protocol.lists.list_spec import AnyRow
from agent.text import formatting
from agent.text.safe_text import shorten
from agent.views.drawing.glyphs import UNSEEN
from agent.views.drawing.spans import Line
from agent.views.tables.list_view import Fields, ListRow, States, list_view, or_blank
from agent.views.tables.polled_rows import PolledRows
from agent.views.tables.table import CellContext
from agent.views.tables.view_spec import PolledView

STATES = States({"pending": "updating", "unknown": UNSEEN, "current": "alive"}, ("pending", "unknown"))
MEANINGS = {
    "pending": "the tag has moved to another image",
    "current": "tag unchanged",
    "pinned": "pinned to a digest or an image id",
    "local": "built or imported on the host",
}


class ImageRow(ListRow[ListedImage]):
    """A row of the images view: one running container."""

    __slots__ = ()

    def __init__(self, row: AnyRow, now: float) -> None:
        super().__init__(IMAGES, row, now)

    @property
    def update_name(self) -> str:
        """The name that selects this container's service in `qd images update HOST/NAME`."""
        row = self.fields
        return f"{row.project}/{row.service}" if row.project and row.service else row.name

    def paragraph(self, now: float) -> str:
        row = self.fields
        clauses = [
            f"{self.node}/{self.name} runs {row.image}",
            row.reason or MEANINGS.get(row.state, row.state),
        ]
        if row.version:
            clauses.insert(1, f"version {row.version}")
        if row.previous:
            clauses.append(f"can be rolled back to {row.previous}")
        if row.checked_at_ms is not None:
            clauses.append(f"checked {formatting.date(row.checked_at_ms)}")
        return "; ".join(clauses)


def _lead(row: ImageRow, context: CellContext) -> Line:
    return STATES.lead(row, context) if row.fields.state in STATES.roles else [(" ", "text")]


def _sort_key(row: ImageRow) -> tuple[int, str, str]:
    state = row.fields.state
    return (*IMAGE_STATES, state).index(state), row.node, row.name


field: Fields[ImageRow] = Fields(IMAGES)
VIEW: PolledView[ImageRow] = list_view(
    IMAGES,
    field("node", "", (6, 40), 0, role="name", grows=(1,)),
    field.mesh(),
    field("name", "", (12, 60), 0, grows=(1,)),
    field("project", "", (7, 40), 4),
    field("image", "", (16, 32, 200), 0, grows=(2, 5)),
    field("state", "", (7,), 0, cell=STATES.cell),
    field("checked_at_ms", priority=6, role="soft"),
    or_blank(field("reason", "", (24, 50, 400), 1, cut=shorten, grows=(3, 7))),
    field("version", "", (7, 30), 3, grows=(4,)),
    field("previous", "", (8, 30), 5, grows=(6,)),
    model=lambda: PolledRows(ImageRow),
    order=_sort_key,
    lead=_lead,
    summary=STATES.summary,
    noun=("container", "containers"),
    none="no running containers",
    empty=("no running containers", "this view shows the Docker and Podman images that have an update"),
    every_s=10,
)
