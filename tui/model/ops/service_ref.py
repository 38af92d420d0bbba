"""Parses references to single daemons, units and containers, and forecasts ops on them. Pure."""

from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

from agent.protocol.lists.daemons import HOST_KINDS
from agent.protocol.lists.processes import ListedProcess
from agent.protocol.lists.services import KINDS, ListedService
from agent.protocol.ops.message import UNIT_VERBS, VERBS, VERBS_IN_TURN
from agent.text.safe_text import shorten
from discovery.errors import Refused
from discovery.text import clean
from discovery.wording import counted
from tui.model.ops.blast_radius import Forecast, effect_counts

RUNNING_STATES = frozenset({"starting", "running"})
COMMAND_CELLS = 80


class ServiceRef(NamedTuple):
    """Names a service: `NODE/NAME`, or `NODE/KIND:NAME` if several have that name."""

    node: str
    name: str

    def __str__(self) -> str:
        return f"{self.node}/{self.name}"


def parse_service_ref(text: str) -> ServiceRef:
    """Parses `NODE/NAME` or `NODE/KIND:NAME`. Raises Refused with the code `unknown` for any other text."""
    node, _, name = text.partition("/")
    kind, colon, rest = name.partition(":")
    if not node or not name or (colon and (kind not in (*KINDS, "project") or not rest)):
        raise Refused("unknown", f"{text}: use NODE/NAME, as `qd services` shows it")
    return ServiceRef(node, name)


def is_daemon(name: str) -> bool:
    """Returns True if a service name refers to a daemon, which means that it has no prefix such as `unit:`."""
    return name.partition(":")[0] not in HOST_KINDS


def find_service(name: str, services: Iterable[ListedService]) -> ListedService | None:
    """Returns the row with that name among a node's daemons or services; None if there is none."""
    kind, _, bare = name.rpartition(":")
    # The rows of the list `daemons` have no kind.
    kinds = ("", "daemon") if is_daemon(name) else (kind,)
    for service in services:
        if service.kind in kinds and (service.guest_id or service.name) == bare:
            return service
    return None


def has_kind(word: str) -> bool:
    """Returns True if a word names a service with its kind, as `unit:nginx`."""
    kind, _, name = word.partition(":")
    return kind in KINDS and bool(name)


def is_named(service: ListedService, word: str) -> bool:
    """Returns True if `word` refers to the service.

    Accepts its name with or without `.service`, an alias, its unit template's name, or the name of the Quarterdeck daemon
    that manages it.
    """
    name = word
    if has_kind(word):
        kind, _, name = word.partition(":")
        if kind != service.kind:
            return False
        if name == service.guest_id:
            return True
    name = name.removesuffix(".service")
    names = [service.name, service.wanted_as, *(service.aliases or ())]
    stems = {each.removesuffix(".service") for each in names if each}
    return name in stems or name in {each.partition("@")[0] for each in stems if service.kind == "unit"}


def service_effect(verb: str, service: ListedService | None) -> str:
    """Describes the effect of an op on a service. `service` is None if the node doesn't list it."""
    if service is None:
        return "not found on its host"
    if verb in UNIT_VERBS:
        return _unit_effect(verb, service)
    effect = _direct_effect(verb, service)
    if verb == "start":
        return effect
    if service.reload_failed and verb == "restart":
        effect += "; its last reload failed, so it restarts only if another reload succeeds"
    elif service.reload_failed:
        effect += "; its last reload failed, so it may not start again"
    names = ", ".join(service.dependents or ())
    if names and verb == "restart":
        effect += f"; so does {names}, which shares its network or PID namespace"
    elif names:
        effect += f"; {names} will lose its network or PID namespace until restarted"
    return effect


def process_effect(signal: str, process: ListedProcess | None) -> str:
    """Describes the effect of a signal on a process. `process` is None if the host doesn't show it."""
    if process is None:
        return "not found on its host"
    action = "ends at once, without cleaning up" if signal == "KILL" else "is asked to exit"
    service = f", in {process.service}" if process.service else ""
    return f"{action}: {shorten(process.command or '', COMMAND_CELLS)} (user {process.user}{service})"


def _unit_effect(verb: str, service: ListedService) -> str:
    if service.kind in ("container", "guest"):
        return "will refuse: not a systemd unit"
    is_running = service.state in RUNNING_STATES
    if verb == "reload":
        return "reloads its configuration" if is_running else "will refuse: not running"
    if verb == "enable":
        return "starts at boot" if is_running else "starts at boot, but not now"
    return "keeps running, but no longer starts at boot" if is_running else "no longer starts at boot"


def _direct_effect(verb: str, service: ListedService) -> str:
    if not clean(service.state):
        return "its current state is unknown"
    is_running = service.state in RUNNING_STATES
    if verb == "stop":
        return _stop_effect(service, is_running)
    if is_running:
        return "is already running" if verb == "start" else "restarts"
    if service.kind in HOST_KINDS:
        return "starts; it had failed" if service.state == "failed" else "starts"
    is_backing_off = service.state in ("backing_off", "crash_looping")
    return "starts at once; its crash count is reset" if is_backing_off else "starts"


def _stop_effect(service: ListedService, is_running: bool) -> str:
    if service.kind not in HOST_KINDS:  # a daemon
        effect = "stops" if is_running else "is not running"
        return f"{effect}; stays stopped until you start it"
    if not is_running:
        return "is not running"
    if service.kind == "guest":
        return "shuts down; starts again when the host boots" if service.enabled else "shuts down"
    if service.enabled is False:
        return "stops"
    if service.kind == "container":
        # `enabled` is also true for the policy `unless-stopped`.
        return "stops; starts at boot only with `restart: always` or a unit"
    return "stops; starts again when the host boots, if enabled"


def as_last_known(row: Mapping[str, object]) -> Mapping[str, object]:
    """Returns a copy of a service's row with `state` moved to `last_state`, for a service whose host is offline."""
    return {**row, "state": None, "last_state": row.get("state") or row.get("last_state")}


def forecast_services(
    verb: str, effects: Sequence[tuple[str, str]], data_age_ms: float | None = 0.0
) -> Forecast:
    """Returns the forecast for an op on several services, from (`NODE/NAME`, effect) pairs."""
    count = len(effects)
    noun = "daemon" if all(is_daemon(name.partition("/")[2]) for name, _ in effects) else "service"
    title = VERBS[verb].title.format(n=counted(count, noun))
    summary = effect_counts(effect for _, effect in effects) if count > 1 else ""
    hosts = {name.partition("/")[0] for name, _ in effects}
    order_text = "One host at a time, until one fails." if verb in VERBS_IN_TURN and len(hosts) > 1 else ""
    return Forecast(
        title, tuple(effects), (), False, data_age_ms, count, summary=summary, order_text=order_text
    )
