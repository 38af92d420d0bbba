"""The latest responses about one host, and the state of each request."""

from collections.abc import Sequence
from dataclasses import dataclass

from agent.protocol.lists import LISTS, WATCHED
from agent.protocol.lists.daemons import HOST_KINDS
from agent.protocol.lists.list_spec import AnyRow, Listed, ListSpec
from agent.protocol.lists.listing import Listing
from agent.protocol.lists.services import with_services
from agent.views.lists.checks import CheckRow
from agent.views.lists.daemons import DaemonRow, Daemons, daemon_key
from tui.model.host_page.node_details import LastReport, NodeDetails
from tui.model.ops.service_ref import as_last_known

PAGE = "daemons"
"""Source name of the request for the node's page, which has the daemons, failures and events."""
HOST_LISTS = tuple(name for name in WATCHED if LISTS[name].fan_out == "hosts")
PROBLEM_SOURCES = (PAGE, "services", "checks", *HOST_LISTS)
SOURCES = (*PROBLEM_SOURCES, "failures", "patches", "images", "processes", "logins")


@dataclass(frozen=True)
class Source:
    """The latest result of one polled request. After an error, the previous rows are retained."""

    rows: Sequence[Listed] = ()
    received: float | None = None
    error: str = ""
    is_denied: bool = False
    warning: str = ""
    """Describes the data that the host itself couldn't read."""
    note: str = ""
    """Explains why rows are missing if that isn't an error, for example because the container engine is stopped."""

    @property
    def is_loading(self) -> bool:
        return self.received is None and not self.error


class HostReport:
    """The latest data fetched about one host: its details in `page`, and each request's result in `sources`."""

    def __init__(self, node_id: str) -> None:
        self.node_id = node_id
        self.page: NodeDetails | None = None
        self.sources = dict.fromkeys(SOURCES, Source())
        self._services: dict[bool, list[DaemonRow]] = {}

    def update(self, name: str, source: Source) -> None:
        self.sources[name] = source
        if name in (PAGE, "services"):
            self._services.clear()

    def elapsed_ms(self, name: str, now: float) -> float:
        """Returns the time since the latest response to the request `name` arrived; 0 if none has."""
        received = self.sources[name].received
        return 0.0 if received is None else (now - received) * 1000

    def page_age_ms(self, now: float) -> float | None:
        """Returns the age of the node's details, or None if they haven't arrived.

        Includes the age that they had on arrival, which matters if another node supplied a stored copy.
        """
        if self.page is None:
            return None
        return (self.page.age_ms or 0.0) + self.elapsed_ms(PAGE, now)

    @property
    def last_seen(self) -> LastReport:
        """The last report of a dead host; empty for other hosts."""
        return self.page.last_seen if self.page and self.page.last_seen else LastReport()

    def is_from_last_report(self, name: str) -> bool:
        """Returns True if the newest data for the list `name`, such as `services`, is in a dead host's last report.

        False if that report lacks the list, or if the console fetched the list after the report was made.
        """
        if getattr(self.last_seen, name, None) is None:
            return False
        age_s = (self.last_seen.age_ms or 0.0) / 1000
        reported_at = (self.sources[PAGE].received or 0.0) - age_s
        polled_at = self.sources[name].received
        return polled_at is None or polled_at < reported_at

    def services(self, *, is_online: bool) -> list[DaemonRow]:
        """Returns the host's daemons, systemd units and containers, failed ones first.

        Unless `is_online` is set, their states are labelled as last known instead of current.
        """
        if is_online not in self._services:
            listed: Sequence[AnyRow] = self.sources["services"].rows
            if not is_online and self.is_from_last_report("services"):
                listed = self.last_seen.services or ()
            joined = with_services(Listing([*self.sources[PAGE].rows]), listed)
            services: list[DaemonRow] = []
            for row in joined.rows:
                source = self.sources["services" if row.get("kind") in HOST_KINDS else PAGE]
                services += Daemons.read([row if is_online else as_last_known(row)], source.received or 0.0)
            self._services[is_online] = sorted(
                services, key=lambda service: (service.last_state != "failed", daemon_key(service))
            )
        return self._services[is_online]

    def rows[R: Listed](self, spec: ListSpec[R]) -> list[R]:
        """Returns the host's rows of a list, such as `DISKS`."""
        return spec.decode(self.sources[spec.name].rows)

    def checks(self) -> list[CheckRow]:
        """Returns the checks that belong to the host or that the host probes."""
        source = self.sources["checks"]
        return [CheckRow(row, source.received or 0.0) for row in source.rows]
