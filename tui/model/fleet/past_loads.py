"""Decodes the load history that the nodes recorded, for showing the fleet at an earlier time."""

from bisect import bisect_right
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from agent.protocol.api.past import PastFrame, PastRow
from agent.protocol.unanswered import Unanswered
from agent.text import formatting
from agent.text.formatting import list_of, mappings
from agent.views.tables.polled_rows import ROWS_MAX, SILENT_MAX
from discovery.text import clean
from discovery.wording import counted

RECORD_MAX_AGE_MS = 180_000
"""Maximum age of a record at the selected time. Nodes record their load once a minute."""
SAMPLES_MAX = 1_024
type _Sample = tuple[float, Sequence[int | None]]
"""The time of a record, and its values: CPU, memory, disk, running daemons and all daemons."""


@dataclass(frozen=True)
class PastLoad:
    """A node's recorded load. `cpu`, `mem` and `disk` are fractions from 0 to 1, or None if unknown.

    `running` and `total` count daemons. `age_ms` is the record's age at the selected time. `holder` names the node
    whose replica was read, and is empty if the node itself responded.
    """

    cpu: float | None
    mem: float | None
    disk: float | None
    running: int | None
    total: int | None
    age_ms: float
    holder: str = ""


@dataclass(frozen=True)
class PastLoads:
    """The CPU, memory and disk use that the nodes recorded during one period. `samples` and `holders` are by node id."""

    requested_ms: float
    """Time of the request by the responding agent's clock. The response can't contain later records."""
    silent: tuple[str, ...]
    samples: dict[str, list[_Sample]]
    holders: dict[str, str]

    @classmethod
    def read(cls, response: PastFrame, requested_ms: float) -> PastLoads:
        """Decodes a response, and skips its invalid parts."""
        if not isinstance(response, Mapping):
            response = PastFrame(rows=[], answered_by="")
        silent = {clean(name) for name in Unanswered.read(response).names[:SILENT_MAX]} - {""}
        samples = {}
        holders = {}
        for row in mappings(response.get("rows"))[:ROWS_MAX]:
            node = row.get("node_id")
            if isinstance(node, str):
                samples[node] = _valid_samples(row)
                holders[node] = clean(row.get("from_replica") or "")
        return cls(requested_ms, tuple(sorted(silent)), samples, holders)

    def at(self, moment_ms: float) -> dict[str, PastLoad]:
        """Returns each node's last metrics up to `moment_ms`, by node id. Omits any older than RECORD_MAX_AGE_MS."""
        loads = {}
        for node_id, samples in self.samples.items():
            index = bisect_right(samples, moment_ms, key=lambda sample: sample[0]) - 1
            if index < 0:
                continue
            at_ms, (cpu, mem, disk, running, total) = samples[index]
            age_ms = moment_ms - at_ms
            if age_ms <= RECORD_MAX_AGE_MS:
                holder = self.holders[node_id]
                loads[node_id] = PastLoad(
                    _share(cpu), _share(mem), _share(disk), _count(running), _count(total), age_ms, holder
                )
        return loads

    def status_text(self, moment_ms: float) -> str:
        """Returns a caption that says whether usage was recorded at this time, and how many hosts didn't respond."""
        caption = "loads as recorded at that time" if self.at(moment_ms) else "no loads recorded at that time"
        return f"{caption}; {counted(len(self.silent), 'host')} silent" if self.silent else caption


def _valid_samples(row: PastRow) -> list[_Sample]:
    """Returns the complete samples of a node, oldest first."""
    samples: list[_Sample] = []
    for sample in list_of(row.get("samples"))[:SAMPLES_MAX]:
        is_complete = isinstance(sample, list | tuple) and len(sample) >= 6
        at_ms = formatting.finite_number(sample[0]) if is_complete else None
        if at_ms is not None:
            samples.append((at_ms, sample[1:6]))
    return sorted(samples, key=lambda sample: sample[0])


def _share(permille: object) -> float | None:
    value = formatting.finite_number(permille)
    return value / 1000 if value is not None and 0 <= value <= 1000 else None


def _count(value: object) -> int | None:
    return value if type(value) is int and value >= 0 else None
