"""The effective settings of a node: its own, merged with the spec's `[[host]]` entries that select the node."""

import logging
from collections.abc import Callable, Sequence

from msgspec.structs import replace

from agent.protocol.rights import ADMIN
from agent.protocol.settings import option_parsers
from agent.protocol.settings.config import Settings
from agent.spec.selector import SelectableNode, read_selector
from discovery.topic import Topic
lazy from agent.spec.spec_file import HostSpec

logger = logging.getLogger(__name__)

LIST_KEYS = ("ignore_services", "ignore_disks", "ignore_hardware", "ignore_unwatched", "never_restart")
SINGLE_VALUE_PARSERS: dict[str, Callable[[object], object]] = {
    "back_within": option_parsers.back_within,
    "check_images": option_parsers.boolean,
    "disk_full": option_parsers.threshold_percent,
}


class HostSettings:
    """Holds a running node's settings. The spec's `[[host]]` sections can change some; read those from `current`."""

    def __init__(self, own: Settings) -> None:
        self.own = own
        """The settings from flags, the environment and config.toml."""
        self.current = own
        self.changed: Topic[[Settings]] = Topic()

    @property
    def tolerated_disk_permille(self) -> int | None:
        """The disk usage, in thousandths, up to which the node doesn't count as degraded (the setting `disk_full`).

        None if `disk_full` is unset, or if the node sets `disk_budget`, which takes precedence.
        """
        if self.current.disk_full is None or "disk_budget" in self.own.sources:
            return None
        return round(self.current.disk_full * 10)

    def update(self, entries: Sequence[HostSpec], node: SelectableNode) -> None:
        """Recomputes the settings after the spec or the node's tags have changed."""
        if self.own.max_role != ADMIN:
            return  # the host's owner doesn't allow the spec to change settings
        matching = [entry for entry in entries if read_selector(entry.on).matches(node)]
        merged = _merge(self.own, matching)
        if merged != self.current:
            logger.debug("settings changed: %d [[host]] entries select this node", len(matching))
            self.current = merged
            self.changed.publish(merged)


def _merge(own: Settings, entries: Sequence[HostSpec]) -> Settings:
    """Returns the node's own settings, merged with the spec's `[[host]]` sections in `entries`.

    Lists are combined. For a single value, the node's own setting wins, and then the last entry.
    """
    values: dict[str, object] = {}
    for key in LIST_KEYS:
        from_spec = [pattern for entry in entries for pattern in getattr(entry, key)]
        if from_spec:
            values[key] = tuple(dict.fromkeys([*getattr(own, key), *from_spec]))
    for key, parse in SINGLE_VALUE_PARSERS.items():
        spec_values = [getattr(entry, key) for entry in entries if getattr(entry, key) is not None]
        if spec_values and key not in own.sources:
            values[key] = parse(spec_values[-1])
    sources = dict.fromkeys(values, "spec") | own.sources
    return replace(own, **values, sources=sources)
