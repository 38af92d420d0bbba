"""Methods that read the recorded metrics of one node, or of one of its services."""

from typing import Annotated, TypedDict

import msgspec

from discovery.rpc import Method
from discovery.time_units import HOUR_MS

SERVICE_HISTORY_DAYS = 30
SERVICE_STEP_MS = HOUR_MS


class HistoryQuery(msgspec.Struct, frozen=True, omit_defaults=True):
    """A node's id, and a time range divided into steps. Times are Unix milliseconds by the caller's clock."""

    node: str
    from_ms: int
    to_ms: int
    now_ms: int
    steps: int
    mesh: str | None = None
    """The node's mesh, needed if the node is no longer in the agent's view."""


class OwnHistoryQuery(HistoryQuery, frozen=True, omit_defaults=False):
    """A `HistoryQuery` sent between agents, which always includes `mesh`."""


class LoadSeries(TypedDict):
    """A node's load metrics over time, with one value per time step. This is the wire form of `LoadCurve`."""

    from_ms: int
    to_ms: int
    cpu: list[int | None]
    # The keys that end in `_most` hold each step's peak.
    cpu_most: list[int | None]
    mem: list[int | None]
    mem_most: list[int | None]
    disk: list[int | None]
    figures: dict[str, list[int | None]]
    """The time series of the metrics in `HOST_METRICS`."""


class History(TypedDict):
    node_id: str
    from_replica: str | None
    """The node whose copy was read, or None if the node itself responded."""
    last_ms: int | None
    """Time of the newest record."""
    course: LoadSeries
    """The node's metrics over the requested range."""


HISTORY = Method("history", HistoryQuery, History)
"""Returns the metrics of any node, alive or dead."""

OWN_HISTORY = Method("own_history", OwnHistoryQuery, History)
"""Returns the metrics of a node as far as the called node stores them."""


class ServiceHistoryQuery(msgspec.Struct, frozen=True):
    """A node's id, a service as `NAME` or `KIND:NAME`, and a time range in Unix milliseconds by the caller's clock."""

    node: Annotated[str, msgspec.Meta(pattern=r"^[0-9a-f]{16}\Z")]
    service: str
    from_ms: int
    to_ms: int
    now_ms: int


type _Share = Annotated[float, msgspec.Meta(ge=0, le=1)]


class ServiceHour(msgspec.Struct, frozen=True, array_like=True):
    """A service's mean and peak usage in one hour, counting only the minutes in which it ran.

    CPU usage is a fraction of all the host's processors.
    """

    cpu: _Share
    cpu_most: _Share
    mem_bytes: int
    mem_most_bytes: int


class ServiceHistory(msgspec.Struct, frozen=True):
    kind: str
    name: str
    from_ms: int
    """Start of the first hour."""
    hours: list[ServiceHour | None]
    """Each hour that overlaps the requested range; None if nothing was recorded."""
    first_ms: int | None = None
    """Start of the oldest record among `hours`."""
    last_ms: int | None = None
    """End of the newest record among `hours`."""
    from_replica: str | None = None
    """The node whose copy was read, or None if the node itself responded."""


SERVICE_HISTORY = Method("service_history", ServiceHistoryQuery, ServiceHistory)
"""Returns the hourly usage of a service on any node, alive or dead.

Raises Refused with the code `unknown`, `ambiguous` or `not_held`.
"""

OWN_SERVICE_HISTORY = Method("own_service_history", ServiceHistoryQuery, ServiceHistory)
"""Returns the hourly usage of a service as far as the called node stores it."""
