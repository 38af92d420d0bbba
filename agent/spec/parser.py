"""Parses and validates spec files. An error is one line that names the line number, table, entry and key.

In a parsed spec, names are unique, selectors are valid, `after` has no cycle, and signals exist on this host. Short
forms are normalised: `health.tcp` becomes HOST:PORT, and `resources.memory` a number of bytes.
"""

import math
import re
import signal
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from graphlib import CycleError, TopologicalSorter
from typing import Any
from urllib.parse import urlsplit

import msgspec

from agent.protocol.settings.option_parsers import back_within, host_port
from agent.spec.alert_rules import check_alert, excerpt
from agent.spec.builtin_alerts import check_complete
from agent.spec.selector import read_selector
from agent.spec.spec_file import (
    AlertSpec,
    ArtifactSpec,
    ChainSpec,
    CheckSpec,
    ControlHooks,
    DaemonSpec,
    FleetSpec,
    HealthCheck,
    HostSpec,
    PatchSpec,
    Pause,
    Resources,
    RouteSpec,
    SilenceSpec,
)
from agent.spec.spec_lines import InvalidKey, checking, line_of, with_line
from agent.spec.unit_names import find_protected_name, unit_name
from agent.text.quantities import parse_keep_bytes, parse_keep_ms, parse_size
from agent.text.textfiles import parse_toml
from discovery.errors import LocalError
from discovery.member import addr_text
lazy from agent.migrations.spec_selectors import pin_selectors
lazy from agent.spec.check_rules import validate_check
lazy from agent.spec.key_hints import key_hint, similar_word, table_hint
lazy from agent.spec.patch_entries import validate_patch
lazy from agent.spec.route_rules import validate_route
lazy from agent.spec.silence_rules import validate_silence
lazy from agent.spec.value_errors import error_key, error_text

SPEC_MAX_BYTES = 256 * 1024
ENTRIES_MAX = 1_000
"""Maximum number of entries in a table."""
LOWER_ENTRY_LIMITS = {"route": 100, "silence": 100}
"""Limits of the tables whose entries are all evaluated for each alert."""
ENV_MAX = 256
RESERVED = ("admin",)
"""Names of chains that the mesh itself uses."""
LOOPBACK = "127.0.0.1"
TABLES: Mapping[str, type[msgspec.Struct]] = {
    "daemon": DaemonSpec,
    "chain": ChainSpec,
    "artifact": ArtifactSpec,
    "alert": AlertSpec,
    "patch": PatchSpec,
    "check": CheckSpec,
    "host": HostSpec,
    "route": RouteSpec,
    "silence": SilenceSpec,
}
_NESTED_TABLES: Mapping[type[msgspec.Struct], Mapping[str, type[msgspec.Struct]]] = {
    DaemonSpec: {"health": HealthCheck, "control": ControlHooks, "resources": Resources},
    CheckSpec: {"pause": Pause},
}
PROGRAM_KEYS = ("command", "entry_point", "unit", "container")
"""The keys that define what a daemon runs. Each daemon must have exactly one."""
ADOPTED_KEYS = frozenset({"name", "unit", "container", "on", "count", "all", "after", "health"})
"""Keys that are allowed for a unit or container."""
_UNIT = re.compile(r"[A-Za-z0-9:_.\\@-]{1,247}\.service")
_OTHER_UNIT = re.compile(r"\.(socket|timer|target|mount|automount|swap|path|slice|scope|device)$")
_CONTAINER = re.compile(r"[a-zA-Z0-9][a-zA-Z0-9_.-]{0,254}")


def read_spec(text: str, *, already_applied: bool = False, has_old_selectors: bool = False) -> FleetSpec:
    """Parses a spec. Raises LocalError for the first error.

    Set `already_applied` for a spec that the mesh has already accepted. Settings that can't work are then tolerated, because
    rejecting the spec would stop running daemons. Selectors in an earlier syntax are converted if `has_old_selectors` is
    set, or if an applied spec can't be parsed without that.
    """
    if not has_old_selectors:
        try:
            return _read_spec(text, already_applied)
        except LocalError:
            if not already_applied:
                raise

    return _read_spec(pin_selectors(text), already_applied)


def _read_spec(text: str, already_applied: bool) -> FleetSpec:
    try:
        size = len(text.encode())
    except UnicodeEncodeError as error:
        raise LocalError("spec: it contains an incomplete character; save it as UTF-8") from error
    if size > SPEC_MAX_BYTES:
        raise LocalError(f"spec: {size} bytes; at most {SPEC_MAX_BYTES} are allowed")
    tables = _parse_tables(text)
    daemons = []
    for number, daemon in enumerate(_parse_entries("daemon", DaemonSpec, tables, text), 1):
        with _add_line_number(text, "daemon", number):
            daemons.append(_check_daemon(daemon))
    _check_dependencies(daemons, text)
    chains = _parse_entries("chain", ChainSpec, tables, text, _check_chain)
    alerts = _parse_entries("alert", AlertSpec, tables, text)
    for number, alert in enumerate(alerts, 1):
        with _add_line_number(text, "alert", number):
            check_alert(alert, when=not already_applied)
            check_complete(alert)
    artifacts = _parse_entries("artifact", ArtifactSpec, tables, text)
    checks = _parse_entries("check", CheckSpec, tables, text, _check_check_entry)
    _check_tokens(checks, text)
    patches = _parse_entries("patch", PatchSpec, tables, text, _check_patch)
    spec = FleetSpec(
        daemon=daemons,
        chain=chains,
        artifact=artifacts,
        alert=alerts,
        check=checks,
        patch=patches,
        host=_parse_entries("host", HostSpec, tables, text, _check_host),
        route=_parse_entries("route", RouteSpec, tables, text, partial(_check_route, alerts)),
        silence=_parse_entries("silence", SilenceSpec, tables, text, _check_silence),
    )
    if not already_applied:
        if not tables:
            raise LocalError(
                "the spec has no tables, so all daemons would be stopped; if you want that, write `daemon = []`"
            )
        _check_unusable_settings(spec, text)
    return spec


def _check_unusable_settings(spec: FleetSpec, text: str) -> None:
    """Raises LocalError for settings that can't work: a relative `cwd`, or an artifact with the same name as a chain."""
    for number, daemon in enumerate(spec.daemon, 1):
        if daemon.cwd is not None and not daemon.cwd.startswith("/"):
            message = (
                f"daemon {daemon.name}: `cwd`: '{excerpt(daemon.cwd)}' is relative; use an absolute path"
            )
            raise LocalError(with_line(message, text, "daemon", number))
    chain_names = {chain.name for chain in spec.chain}
    for number, artifact in enumerate(spec.artifact, 1):
        if artifact.name in chain_names:
            message = f"artifact {artifact.name}: a chain has the same name; rename one of them"
            raise LocalError(with_line(message, text, "artifact", number, "name"))


@contextmanager
def _add_line_number(text: str, table: str, number: int) -> Iterator[None]:
    """Adds the line number in the spec file to a LocalError about the `number`th entry of `table`."""
    try:
        yield
    except LocalError as error:
        key = error.key.partition(".")[0] if isinstance(error, InvalidKey) else ""
        raise LocalError(with_line(str(error), text, table, number, key)) from error


def read_resources(declared: Any) -> Resources | None:
    """Parses the resources that a daemon class declares, like `resources` in a spec.

    Returns None if the class declares none. Raises LocalError if they are invalid.
    """
    if declared is None or declared == {}:
        return None
    if not isinstance(declared, dict):
        raise LocalError('requirements: not a dictionary; return {"cpu": 0.5, "memory": "512M"}, or {}')
    resources = _convert({str(key): value for key, value in declared.items()}, Resources, "requirements")
    return None if resources == Resources() else resources


def _parse_tables(text: str) -> dict[str, Any]:
    tables = _lower_keys(parse_toml(text), TABLES, "spec")
    for name, entries in tables.items():
        is_table_list = isinstance(entries, list) and all(isinstance(entry, dict) for entry in entries)
        with _add_line_number(text, name, 1):
            if name not in TABLES:
                hint = table_hint(name, TABLES, is_table=is_table_list or isinstance(entries, dict))
                raise LocalError(f"spec: unknown table `{excerpt(name)}`; {hint}")
            if not is_table_list:
                raise LocalError(f"{name}: not a list of tables; write [[{name}]] above each one")
        limit = LOWER_ENTRY_LIMITS.get(name, ENTRIES_MAX)
        if len(entries) > limit:
            message = f"{name}: {len(entries)} entries; the limit is {limit}"
            raise LocalError(with_line(message, text, name, limit + 1))
    return tables


def _parse_entries[T: msgspec.Struct](
    table: str,
    struct: type[T],
    tables: Mapping[str, Any],
    text: str,
    check: Callable[[T, str], None] | None = None,
) -> list[T]:
    """Parses the entries of one table, and checks that their names are unique."""
    entries: dict[str | int, T] = {}
    is_named = "name" in struct.__struct_fields__
    for number, raw_entry in enumerate(tables.get(table, ()), 1):
        with _add_line_number(text, table, number):
            label = f"{table} number {number}"
            entry = _lower_keys(raw_entry, struct.__struct_encode_fields__, label)
            name = entry.get("name") if is_named else number
            if isinstance(name, str) and name:
                label = f"{table} {excerpt(name)}"
            if name is None:
                raise LocalError(f"{label}: no `name`; add one")
            parsed = _convert(entry, struct, label)
            if name in entries:
                raise InvalidKey(f"{label}: `name` appears twice; rename one of them", "name")
            entries[name] = parsed
            if check is not None:
                check(parsed, label)
    return list(entries.values())


def _lower_keys(entry: Mapping[str, Any], valid_keys: Collection[str], label: str) -> dict[str, Any]:
    """Returns the entry with its known keys in lower case: some editors and most phones begin a line with a capital."""
    normalized: dict[str, Any] = {}
    for key, value in entry.items():
        name = key.lower() if key.lower() in valid_keys else key
        if name in normalized:
            raise LocalError(f"{label}: `{name}` appears twice, in upper and lower case; keep one of them")
        normalized[name] = value
    return normalized


def _convert[T: msgspec.Struct](entry: dict[str, Any], struct: type[T], label: str) -> T:
    """Converts a TOML table to a struct, expanding short forms. `label` identifies the entry in error messages."""
    _check_keys(entry, struct, label, "")
    for key, inner in _NESTED_TABLES.get(struct, {}).items():
        if isinstance(entry.get(key), dict):
            entry = {**entry, key: _lower_keys(entry[key], inner.__struct_encode_fields__, label)}
            _check_keys(entry[key], inner, label, f"{key}.")

    health = entry.get("health")
    if isinstance(health, dict) and type(health.get("tcp")) is int:
        entry = {**entry, "health": {**health, "tcp": str(health["tcp"])}}
    resources = entry.get("resources")
    if struct is DaemonSpec and isinstance(resources, dict):
        entry = {**entry, "resources": _parse_memory(resources, label, "resources.")}
    if struct is Resources:
        entry = _parse_memory(entry, label, "")
    try:
        return msgspec.convert(entry, struct)
    except msgspec.ValidationError as error:
        raise InvalidKey(f"{label}: {error_text(error, struct)}", error_key(error)) from error


def _parse_memory(resources: dict[str, object], label: str, prefix: str) -> dict[str, object]:
    """Returns a `resources` table with a `memory` such as `"512M"` converted to bytes."""
    memory = resources.get("memory")
    if isinstance(memory, str):
        with checking(label, f"{prefix}memory"):
            return {**resources, "memory": parse_size(memory)}
    return resources


def _check_keys(entry: Mapping[str, Any], struct: type[msgspec.Struct], label: str, prefix: str) -> None:
    valid_keys = struct.__struct_encode_fields__
    for key in entry:
        if key not in valid_keys:
            hint = key_hint(key, struct, prefix, TABLES)
            raise InvalidKey(f"{label}: unknown key `{prefix}{excerpt(key)}`; {hint}", prefix[:-1] or key)


def _check_daemon(daemon: DaemonSpec) -> DaemonSpec:
    """Validates a daemon, and returns it in normalised form. Raises LocalError."""
    label = f"daemon {daemon.name}"
    _check_single_program(label, daemon)
    if daemon.adopts is not None:
        daemon = _check_adopted(label, daemon)
    if daemon.count is not None and daemon.all:
        raise LocalError(f"{label}: both `count` and `all`; keep one of them")

    _check_programs(label, daemon)
    with checking(label, "on"):
        read_selector(daemon.on)
    _check_text_settings(label, daemon)
    _check_variables(label, daemon)
    _check_signal(label, "stop_signal", daemon.stop_signal)
    _check_hooks(label, daemon.control)
    for key, number in _float_settings(daemon):
        if math.isnan(number):
            raise LocalError(f"{label}: `{key}`: not a number; specify seconds")
    if daemon.resources == Resources():
        raise LocalError(f"{label}: `resources`: neither `cpu` nor `memory`; specify one, or leave it out")

    if daemon.health is None:
        return daemon
    return msgspec.structs.replace(daemon, health=_check_health(label, daemon.health))


def _check_single_program(label: str, daemon: DaemonSpec) -> None:
    keys = [f"`{key}`" for key in PROGRAM_KEYS if getattr(daemon, key) not in (None, [])]
    if len(keys) != 1:
        message = f"{', '.join(keys[:-1])} and {keys[-1]}" if keys else "nothing to run"
        raise LocalError(
            f"{label}: {message}; specify exactly one of command, entry_point, unit and container"
        )


def _check_programs(label: str, daemon: DaemonSpec) -> None:
    """Raises LocalError if any of a daemon's commands has an empty program name. Arguments may be empty."""
    commands = {"command": daemon.command, "health.exec": daemon.health.exec if daemon.health else None}
    commands |= {f"control.{key}": getattr(daemon.control, key) for key in ControlHooks.__struct_fields__}
    for key, argv in commands.items():
        if isinstance(argv, list) and argv and not argv[0]:
            raise LocalError(f"{label}: `{key}`: its first item is empty; it has to be the program")


def _check_text_settings(label: str, daemon: DaemonSpec) -> None:
    for key in ("entry_point", "cwd", "user"):
        value = getattr(daemon, key)
        if value is not None and (not value or "\0" in value or len(value) > 4096):
            raise LocalError(
                f"{label}: `{key}`: empty, too long, or contains a NUL; leave it out or correct it"
            )


def _check_hooks(label: str, hooks: ControlHooks) -> None:
    for key in ControlHooks.__struct_fields__:
        hook = getattr(hooks, key)
        if isinstance(hook, str):
            _check_signal(label, f"control.{key}", hook)
        elif hook == []:
            raise LocalError(f"{label}: `control.{key}`: empty command; leave it out")


def _float_settings(daemon: DaemonSpec) -> Iterable[tuple[str, float]]:
    yield "grace_s", daemon.grace_s
    yield "start_timeout_s", daemon.start_timeout_s
    if daemon.health is not None:
        yield "health.interval_s", daemon.health.interval_s
        yield "health.timeout_s", daemon.health.timeout_s


def _check_variables(label: str, daemon: DaemonSpec) -> None:
    for key, variables in (("env", daemon.env), ("secrets", daemon.secrets)):
        if len(variables) > ENV_MAX:
            raise LocalError(f"{label}: `{key}`: {len(variables)} variables; {ENV_MAX} at most")
        for variable in variables:
            if not variable or "=" in variable or "\0" in variable:
                raise LocalError(
                    f"{label}: `{key}`: '{excerpt(variable)}' is not a valid variable name; correct it"
                )
    if duplicates := daemon.env.keys() & daemon.secrets.keys():
        raise LocalError(f"{label}: `secrets`: {excerpt(min(duplicates))} is also in `env`; keep one of them")


def _check_adopted(label: str, daemon: DaemonSpec) -> DaemonSpec:
    """Validates a `[[daemon]]` entry that manages an existing systemd unit or container.

    Raises LocalError for settings that systemd or the container engine controls. Returns the entry with the unit's full
    name. An entry without a `count` gets `all = true`, and so applies to all matching nodes.
    """
    kind = "unit" if daemon.unit is not None else "container"
    manager = "systemd" if kind == "unit" else "its engine"
    for field in msgspec.structs.fields(daemon):
        default = field.default if field.default_factory is msgspec.NODEFAULT else field.default_factory()
        if field.name not in ADOPTED_KEYS and getattr(daemon, field.name) != default:
            raise LocalError(f"{label}: `{field.name}`: {manager} manages this for a {kind}; leave it out")

    if daemon.unit is not None:
        daemon = msgspec.structs.replace(daemon, unit=_check_unit(label, daemon.unit))
    elif not _CONTAINER.fullmatch(daemon.container or ""):
        name = excerpt(daemon.container or "")
        raise LocalError(
            f"{label}: `container`: {name!r} is not a container name; `qd services --all` shows them"
        )
    return daemon if daemon.count is not None else msgspec.structs.replace(daemon, all=True)


def _check_unit(label: str, unit: str) -> str:
    """Returns a unit's full name. Raises LocalError unless the unit is a service that the agent may manage."""
    name = unit_name(unit)
    is_template = name.endswith("@.service")
    if not _UNIT.fullmatch(name) or is_template or _OTHER_UNIT.search(unit):
        advice = "write it as nginx.service, an instance as postgresql@15-main.service"
        if unit.endswith((".timer", ".socket", ".path")):
            service = f"{excerpt(unit.rpartition('.')[0])}.service"
            advice = f"name the service that it starts, usually {service}"
        raise LocalError(f"{label}: `unit`: '{excerpt(unit)}' is not a systemd service; {advice}")
    if find_protected_name([name]):
        raise LocalError(
            f"{label}: `unit`: {name} stops the host or opens a shell, so it can't be managed; remove it"
        )
    return name


def _check_chain(chain: ChainSpec, label: str) -> None:
    if chain.name in RESERVED:
        raise InvalidKey(f"{label}: the name is reserved; choose another", "name")
    with checking(label, "keep_bytes"):
        parse_keep_bytes(chain.keep_bytes)
    if chain.keep_for is not None:
        with checking(label, "keep_for"):
            parse_keep_ms(chain.keep_for)


def _check_patch(entry: PatchSpec, label: str) -> None:
    validate_patch(entry, label)


def _check_check_entry(check: CheckSpec, label: str) -> None:
    validate_check(check, label)


def _check_host(entry: HostSpec, label: str) -> None:
    with checking(label, "on"):
        read_selector(entry.on)
    if entry.back_within is not None:
        with checking(label, "back_within"):
            back_within(entry.back_within)


def _check_route(alerts: list[AlertSpec], route: RouteSpec, label: str) -> None:
    validate_route(route, label, alerts)


def _check_silence(entry: SilenceSpec, label: str) -> None:
    validate_silence(entry, label)


def _check_tokens(checks: Iterable[CheckSpec], text: str) -> None:
    owners: dict[str, str] = {}
    for number, check in enumerate(checks, 1):
        if not check.token:
            continue
        owner = owners.setdefault(check.token, check.name)
        if owner != check.name:
            where = f"line {line_of(text, 'check', number, 'token')}: check {check.name}"
            raise LocalError(
                f"{where}: `token`: check {owner} also uses it; use a separate secret for each check"
            )


def _check_health(label: str, health: HealthCheck) -> HealthCheck:
    kinds = [key for key in ("exec", "tcp", "http") if getattr(health, key) is not None]
    if len(kinds) != 1:
        message = " and ".join(f"`{kind}`" for kind in kinds) if kinds else "none of `exec`, `tcp` and `http`"
        raise LocalError(f"{label}: `health`: {message}; specify exactly one of exec, tcp and http")
    if health.tcp is not None:
        address = f"{LOOPBACK}:{health.tcp}" if health.tcp.isdigit() else health.tcp
        with checking(label, "health.tcp"):
            addr = host_port(address)
        return msgspec.structs.replace(health, tcp=addr_text(addr))
    if health.http is not None:
        with checking(label, "health.http"):
            _check_url(health.http)
    return health


def _check_url(url: str) -> None:
    parts = urlsplit(url)
    if parts.scheme not in ("http", "https") or not parts.hostname or parts.username is not None:
        raise ValueError("not an http:// or https:// URL without a login; for anything else use `exec`")
    if not url.isascii() or not url.isprintable() or " " in url or len(url) > 2048:
        raise ValueError(
            "it is too long, or has characters that are not allowed in a URL; write it as "
            "http://127.0.0.1:8080/health"
        )
    if parts.port == 0:
        raise ValueError("not a port; use 1 to 65535")


def _check_signal(label: str, key: str, name: str) -> None:
    signal_names = [member.name for member in signal.Signals]
    if name in signal_names:
        return

    similar = similar_word(name, signal_names)
    advice = f"did you mean {similar}?" if similar else "use a name such as SIGTERM."
    if key != "stop_signal":
        advice += ' A command is a list: ["…"]'
    raise LocalError(f"{label}: `{key}`: {excerpt(name)} is not a signal on this host; {advice}")


def _check_dependencies(daemons: Iterable[DaemonSpec], text: str) -> None:
    """Checks that every `after` names a daemon of the spec, and that there is no cycle."""
    after = {daemon.name: daemon.after for daemon in daemons}
    for number, (name, dependencies) in enumerate(after.items(), 1):
        for other in dependencies:
            if other not in after:
                similar = similar_word(other, after.keys() - {name})
                hint = f"did you mean {similar}?" if similar else "name another [[daemon]] of this spec"
                message = f"daemon {name}: `after`: no daemon {other}; {hint}"
                raise LocalError(with_line(message, text, "daemon", number))
    try:
        TopologicalSorter(after).prepare()
    except CycleError as error:
        cycle = list(reversed(error.args[1]))
        shown = cycle if len(cycle) <= 8 else [*cycle[:6], "…", cycle[-1]]
        message = f"daemon {' → '.join(shown)}: `after`: circular dependency; remove one `after`"
        number = list(after).index(cycle[0]) + 1
        raise LocalError(with_line(message, text, "daemon", number)) from error
