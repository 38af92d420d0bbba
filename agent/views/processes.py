"""Lists the busiest processes of all hosts."""

from __future__ import annotations

from agent.core.lists.processes import PROCESSES
from agent.core.safe_text import shorten
from agent.views.list_view import Fields, list_view

COMMAND_CELLS = 80

field = Fields(PROCESSES)
FIGURES = (
    *(field("cpu", priority=0), field("mem_bytes", priority=1), field("pid", priority=3)),
    *(
        field("user", "", (4, 16), 4),
        field("since_ms", "FOR", priority=5),
        field("node", priority=1, role="name"),
    ),
)
SERVICE = field("service", "", (8, 16, 32), 2, grows=(2, 6))

VIEW = list_view(
    PROCESSES,
    *(*FIGURES, field.mesh(), SERVICE, field("command", "", (16, 32, 400), 0, cut=shorten, grows=(2, 7))),
    printed=(*FIGURES, SERVICE, field("command", "", (COMMAND_CELLS,), cut=shorten)),
    order=lambda row: (-(row.figure("cpu") or 0), -(row.figure("mem_bytes") or 0), row.id),
    noun=("process", "processes"),
    every_s=3,
)
