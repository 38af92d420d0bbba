"""Parser of spec files: returns a checked `FleetSpec`, or raises an error of one line with the line, table, entry and key.

A parsed spec can be applied: names are unique, selectors parse, `after` has no cycle, and signals exist on this host. Short
forms are normalised: the `tcp` of a health check is HOST:PORT, and `resources.memory` a number of bytes.
"""

from __future__ import annotations

import re
import signal
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from graphlib import CycleError, TopologicalSorter
from typing import Any, TypeVar
from urllib.parse import urlsplit

import msgspec

from agent.core.quantities import parse_keep_bytes, parse_keep_ms, parse_size
from agent.core.settings.option_parsers import host_port
from agent.process.system.textfiles import parse_toml
from agent.spec.alert_rules import check_alert, printable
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
from agent.spec.spec_lines import line_of, with_line
from agent.spec.unit_names import is_protected, unit_name
from discovery.errors import LocalError
from discovery.member import addr_text
from discovery.wording import with_advice

SPEC_MAX_BYTES = 256 * 1024
ENTRIES_MAX = 1_000
"""Maximum of daemons, and of entries in each other table."""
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
_INNER: Mapping[type[msgspec.Struct], Mapping[str, type[msgspec.Struct]]] = {
    DaemonSpec: {"health": HealthCheck, "control": ControlHooks, "resources": Resources},
    CheckSpec: {"pause": Pause},
}
PROGRAM_KEYS = ("command", "entry_point", "unit", "container")
"""Keys of which a daemon has exactly one: they say what runs."""
ADOPTED_KEYS = frozenset({"name", "unit", "container", "on", "count", "all", "after", "health"})
"""Keys that are allowed for a unit or container."""
_UNIT = re.compile(r"[A-Za-z0-9:_.\\@-]{1,247}\.service")
_OTHER_UNIT = re.compile(r"\.(socket|timer|target|mount|automount|swap|path|slice|scope|device)$")
_CONTAINER = re.compile(r"[a-zA-Z0-9][a-zA-Z0-9_.-]{0,254}")
_T = TypeVar("_T", bound=msgspec.Struct)


class _WrongKey(LocalError):
    """An error in one key of an entry."""

    def __init__(self, text: str, key: str) -> None:
        super().__init__(text)
        self.key = key


def read_spec(text: str, *, in_force: bool = False) -> FleetSpec:
    """Parses a spec; raises LocalError(`what: why; what to do`) for the first error.

    `in_force`: the mesh uses this spec already. Rules that version 0.1.0 did not have are skipped then: refusing the spec
    would stop running daemons."""
    try:
        size = len(text.encode())
    except UnicodeEncodeError as error:
        raise LocalError("spec: it contains an incomplete character; save it as UTF-8") from error
    if size > SPEC_MAX_BYTES:
        raise LocalError(f"spec: {size} bytes; at most {SPEC_MAX_BYTES} are allowed")
    tables = _tables(text)
    daemons = []
    for number, daemon in enumerate(_entries("daemon", DaemonSpec, tables, text), 1):
        with _located(text, "daemon", number):
            daemons.append(_check_daemon(daemon))
    _check_order(daemons, text)
    chains = _entries("chain", ChainSpec, tables, text, _check_chain)
    alerts = _entries("alert", AlertSpec, tables, text)
    for number, alert in enumerate(alerts, 1):
        with _located(text, "alert", number):
            check_alert(alert, when=not in_force)
            check_complete(alert)
    artifacts = _entries("artifact", ArtifactSpec, tables, text)
    checks = _entries("check", CheckSpec, tables, text, _check_check)
    _check_tokens(checks, text)
    patches = _entries("patch", PatchSpec, tables, text, _check_patch)
    spec = FleetSpec(
        daemon=daemons,
        chain=chains,
        artifact=artifacts,
        alert=alerts,
        check=checks,
        patch=patches,
        host=_entries("host", HostSpec, tables, text, _check_host),
        route=_entries("route", RouteSpec, tables, text, partial(_check_route, alerts)),
        silence=_entries("silence", SilenceSpec, tables, text, _check_silence),
    )
    if not in_force:
        if not tables:
            raise LocalError(
                "the spec has no tables, so all daemons would be stopped; if you want that, write `daemon = []`"
            )
        _check_newer_rules(spec, text)
    return spec


def _check_newer_rules(spec: FleetSpec, text: str) -> None:
    """Checks rules that version 0.1.0 did not have; what they forbid never worked."""
    for number, daemon in enumerate(spec.daemon, 1):
        if daemon.cwd is not None and not daemon.cwd.startswith("/"):
            message = (
                f"daemon {daemon.name}: `cwd`: {printable(daemon.cwd)!r} is relative; use an absolute path"
            )
            raise LocalError(with_line(message, text, "daemon", number))
    chain_names = {chain.name for chain in spec.chain}
    for number, artifact in enumerate(spec.artifact, 1):
        if artifact.name in chain_names:
            message = f"artifact {artifact.name}: a chain has the same name; rename one of them"
            raise LocalError(with_line(message, text, "artifact", number, "name"))


@contextmanager
def _located(text: str, table: str, number: int) -> Iterator[None]:
    """Adds the line number to an error in one entry."""
    try:
        yield
    except LocalError as error:
        key = error.key.partition(".")[0] if isinstance(error, _WrongKey) else ""
        raise LocalError(with_line(str(error), text, table, number, key)) from error


def read_resources(given: Any) -> Resources | None:
    """Parses the resources that a daemon class declares, by the rules for `resources` in a spec; returns None if it declares
    none. Raises LocalError(`requirements: why; what to do`) if they are invalid."""
    if given is None or given == {}:
        return None
    if not isinstance(given, dict):
        raise LocalError('requirements: not a dictionary; return {"cpu": 0.5, "memory": "512M"}, or {}')
    found = _convert({str(key): value for key, value in given.items()}, Resources, "requirements")
    return None if found == Resources() else found


def _tables(text: str) -> dict[str, Any]:
    tables = _lower_keys(parse_toml(text), TABLES, "spec")
    for name, entries in tables.items():
        is_table_list = isinstance(entries, list) and all(isinstance(entry, dict) for entry in entries)
        with _located(text, name, 1):
            if name not in TABLES:
                from agent.spec.key_hints import table_hint  # late: only for errors

                hint = table_hint(name, TABLES, is_table=is_table_list or isinstance(entries, dict))
                raise LocalError(f"spec: unknown table `{printable(name)}`; {hint}")
            if not is_table_list:
                raise LocalError(f"{name}: not a list of tables; write [[{name}]] above each one")
        limit = LOWER_ENTRY_LIMITS.get(name, ENTRIES_MAX)
        if len(entries) > limit:
            raise LocalError(
                with_line(f"{name}: {len(entries)} entries; the limit is {limit}", text, name, limit + 1)
            )
    return tables


def _entries(
    table: str,
    form: type[_T],
    tables: Mapping[str, Any],
    text: str,
    check: Callable[[_T, str], None] | None = None,
) -> list[_T]:
    """Parses the entries of one table, and checks that their names are unique."""
    found: dict[str | int, _T] = {}
    is_named = "name" in form.__struct_fields__
    for number, written in enumerate(tables.get(table, ()), 1):
        with _located(text, table, number):
            entry = _lower_keys(written, form.__struct_encode_fields__, f"{table} number {number}")
            name = entry.get("name") if is_named else number
            what = (
                f"{table} {printable(name)}" if isinstance(name, str) and name else f"{table} number {number}"
            )
            if name is None:
                raise LocalError(f"{what}: no `name`; add one")
            parsed = _convert(entry, form, what)
            if found.setdefault(name, parsed) is not parsed:
                raise _WrongKey(f"{what}: `name` appears twice; rename one of them", "name")
            if check is not None:
                check(parsed, what)
    return list(found.values())


def _lower_keys(entry: Mapping[str, Any], legal: Collection[str], what: str) -> dict[str, Any]:
    """Returns the entry with its known keys in lower case: some editors and most phones begin a line with a capital."""
    found: dict[str, Any] = {}
    for key, value in entry.items():
        name = key.lower() if key.lower() in legal else key
        if name in found:
            raise LocalError(f"{what}: `{name}` appears twice, in upper and lower case; keep one of them")
        found[name] = value
    return found


def _convert(entry: dict[str, Any], form: type[_T], what: str) -> _T:
    _check_keys(entry, form, what, "")
    for key, inner in _INNER.get(form, {}).items():
        if isinstance(entry.get(key), dict):
            entry = {**entry, key: _lower_keys(entry[key], inner.__struct_encode_fields__, what)}
            _check_keys(entry[key], inner, what, f"{key}.")
    if isinstance(health := entry.get("health"), dict) and type(health.get("tcp")) is int:
        entry = {**entry, "health": {**health, "tcp": str(health["tcp"])}}
    if form is DaemonSpec and isinstance(needs := entry.get("resources"), dict):
        entry = {**entry, "resources": _parse_memory(needs, what, "resources.")}
    if form is Resources:
        entry = _parse_memory(entry, what, "")
    try:
        return msgspec.convert(entry, form)
    except msgspec.ValidationError as error:
        from agent.spec.value_errors import error_key, error_text  # late: only for errors

        raise _WrongKey(f"{what}: {error_text(error, form)}", error_key(error)) from error


def _parse_memory(needs: dict[str, object], what: str, prefix: str) -> dict[str, object]:
    """Returns the needs with `memory` in bytes."""
    if isinstance(memory := needs.get("memory"), str):
        return {**needs, "memory": _checked(what, f"{prefix}memory", lambda: parse_size(memory))}
    return needs


def _check_keys(entry: Mapping[str, Any], form: type[msgspec.Struct], what: str, prefix: str) -> None:
    legal = form.__struct_encode_fields__
    for key in entry:
        if key not in legal:
            from agent.spec.key_hints import key_hint  # late: only for errors

            hint = key_hint(key, form, prefix, TABLES)
            raise _WrongKey(f"{what}: unknown key `{prefix}{printable(key)}`; {hint}", prefix[:-1] or key)


def _check_daemon(daemon: DaemonSpec) -> DaemonSpec:
    what = f"daemon {daemon.name}"
    given = [f"`{key}`" for key in PROGRAM_KEYS if getattr(daemon, key) not in (None, [])]
    if len(given) != 1:
        message = f"{', '.join(given[:-1])} and {given[-1]}" if given else "nothing to run"
        raise LocalError(
            f"{what}: {message}; specify exactly one of command, entry_point, unit and container"
        )
    if daemon.adopts is not None:
        daemon = _check_adopted(what, daemon)
    if daemon.count is not None and daemon.all:
        raise LocalError(f"{what}: both `count` and `all`; keep one of them")
    _check_programs(what, daemon)
    _checked(what, "on", lambda: read_selector(daemon.on))
    for key in ("entry_point", "cwd", "user"):
        value = getattr(daemon, key)
        if value is not None and (not value or "\0" in value or len(value) > 4096):
            raise LocalError(
                f"{what}: `{key}`: empty, too long, or contains a NUL; leave it out or correct it"
            )
    _check_variables(what, daemon)
    _check_signal(what, "stop_signal", daemon.stop_signal)
    for key in ControlHooks.__struct_fields__:
        hook = getattr(daemon.control, key)
        if isinstance(hook, str):
            _check_signal(what, f"control.{key}", hook)
        elif hook == []:
            raise LocalError(f"{what}: `control.{key}`: empty command; leave it out")
    for key, number in _float_settings(daemon):
        if number != number:
            raise LocalError(f"{what}: `{key}`: not a number; specify seconds")
    if daemon.resources == Resources():
        raise LocalError(f"{what}: `resources`: neither `cpu` nor `memory`; specify one, or leave it out")
    if daemon.health is None:
        return daemon
    return msgspec.structs.replace(daemon, health=_check_health(what, daemon.health))


def _check_variables(what: str, daemon: DaemonSpec) -> None:
    for key, variables in (("env", daemon.env), ("secrets", daemon.secrets)):
        if len(variables) > ENV_MAX:
            raise LocalError(f"{what}: `{key}`: {len(variables)} variables; {ENV_MAX} at most")
        for variable in variables:
            if not variable or "=" in variable or "\0" in variable:
                raise LocalError(
                    f"{what}: `{key}`: {printable(variable)!r} is not a valid variable name; correct it"
                )
    for variable in sorted(daemon.env.keys() & daemon.secrets.keys()):
        raise LocalError(f"{what}: `secrets`: {printable(variable)} is also in `env`; keep one of them")


def _check_adopted(what: str, daemon: DaemonSpec) -> DaemonSpec:
    """Checks a unit or container; returns the daemon with its full name, and with `all` if it has no count. Keys about how
    to run the service are refused: its own manager has them."""
    kind, whose = ("unit", "systemd") if daemon.unit is not None else ("container", "its engine")
    for field in msgspec.structs.fields(daemon):
        default = field.default if field.default_factory is msgspec.NODEFAULT else field.default_factory()
        if field.name not in ADOPTED_KEYS and getattr(daemon, field.name) != default:
            raise LocalError(f"{what}: `{field.name}`: {whose} manages this for a {kind}; leave it out")
    if daemon.unit is not None:
        name = unit_name(daemon.unit)
        if not _UNIT.fullmatch(name) or name.endswith("@.service") or _OTHER_UNIT.search(daemon.unit):
            why = (
                "not a systemd service; write it as nginx.service, an instance as postgresql@15-main.service"
            )
            if daemon.unit.endswith((".timer", ".socket", ".path")):
                service = f"{printable(daemon.unit.rpartition('.')[0])}.service"
                why = f"not a systemd service; name the service that it starts, usually {service}"
            raise LocalError(f"{what}: `unit`: {printable(daemon.unit)!r} is {why}")
        if is_protected([name]):
            raise LocalError(
                f"{what}: `unit`: {name} stops the host or opens a shell, so it can't be managed; remove it"
            )
        daemon = msgspec.structs.replace(daemon, unit=name)
    elif not _CONTAINER.fullmatch(daemon.container or ""):
        message = printable(daemon.container or "")
        raise LocalError(
            f"{what}: `container`: {message!r} is not a container name; `qd services --all` shows them"
        )
    return daemon if daemon.count is not None else msgspec.structs.replace(daemon, all=True)


def _check_programs(what: str, daemon: DaemonSpec) -> None:
    """Checks that no command begins with an empty word. Other arguments may be empty."""
    commands = {"command": daemon.command, "health.exec": daemon.health.exec if daemon.health else None}
    commands |= {f"control.{key}": getattr(daemon.control, key) for key in ControlHooks.__struct_fields__}
    for key, words in commands.items():
        if isinstance(words, list) and words and not words[0]:
            raise LocalError(f"{what}: `{key}`: its first item is empty; it has to be the program")


def _check_chain(chain: ChainSpec, what: str) -> None:
    if chain.name in RESERVED:
        raise _WrongKey(f"{what}: the name is reserved; choose another", "name")
    _checked(what, "keep_bytes", lambda: parse_keep_bytes(chain.keep_bytes))
    if (age := chain.keep_for) is not None:
        _checked(what, "keep_for", lambda: parse_keep_ms(age))


def _check_patch(entry: PatchSpec, what: str) -> None:
    from agent.spec.patch_entries import key_checks  # late: few specs have one

    for key, check in key_checks(entry):
        _checked(what, key, check)


def _check_check(check: CheckSpec, what: str) -> None:
    from agent.spec.check_rules import check_rules  # late: most specs have no check

    for key, rule in check_rules(check):
        _checked(what, key, rule)


def _check_host(entry: HostSpec, what: str) -> None:
    from agent.spec.host_rules import key_checks  # late: few specs have one

    for key, check in key_checks(entry):
        _checked(what, key, check)


def _check_route(alerts: list[AlertSpec], route: RouteSpec, what: str) -> None:
    from agent.spec.route_rules import key_checks  # late: few specs have one

    for key, check in key_checks(route, alerts):
        _checked(what, key, check)


def _check_silence(entry: SilenceSpec, what: str) -> None:
    from agent.spec.silence_rules import key_checks  # late: few specs have one

    for key, check in key_checks(entry):
        _checked(what, key, check)


def _check_tokens(checks: Iterable[CheckSpec], text: str) -> None:
    owners: dict[str, str] = {}
    for number, check in enumerate(checks, 1):
        if check.token and (owner := owners.setdefault(check.token, check.name)) != check.name:
            where = f"line {line_of(text, 'check', number, 'token')}: check {check.name}"
            raise LocalError(
                f"{where}: `token`: check {owner} also uses it; use a separate secret for each check"
            )


def _check_health(what: str, health: HealthCheck) -> HealthCheck:
    kinds = [key for key in ("exec", "tcp", "http") if getattr(health, key) is not None]
    if len(kinds) != 1:
        message = " and ".join(f"`{kind}`" for kind in kinds) if kinds else "none of `exec`, `tcp` and `http`"
        raise LocalError(f"{what}: `health`: {message}; specify exactly one of exec, tcp and http")
    if health.tcp is not None:
        tcp = health.tcp
        addr = _checked(what, "health.tcp", lambda: host_port(f"{LOOPBACK}:{tcp}" if tcp.isdigit() else tcp))
        return msgspec.structs.replace(health, tcp=addr_text(addr))
    if health.http is not None:
        url = health.http
        _checked(what, "health.http", lambda: _check_url(url))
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


def _check_signal(what: str, key: str, name: str) -> None:
    known = [member.name for member in signal.Signals]
    if name in known:
        return
    from agent.spec.key_hints import similar_word  # late: only for errors

    similar = similar_word(name, known)
    advice = f"did you mean {similar}?" if similar else "use a name such as SIGTERM."
    if key != "stop_signal":
        advice += ' A command is a list: ["…"]'
    raise LocalError(f"{what}: `{key}`: {printable(name)} is not a signal on this host; {advice}")


def _check_order(daemons: Iterable[DaemonSpec], text: str) -> None:
    """Checks that every `after` names a daemon of the spec, and that there is no cycle."""
    after = {daemon.name: daemon.after for daemon in daemons}
    for number, (name, before) in enumerate(after.items(), 1):
        for other in before:
            if other not in after:
                from agent.spec.key_hints import similar_word  # late: only for errors

                similar = similar_word(other, after.keys() - {name})
                hint = f"did you mean {similar}?" if similar else "name another [[daemon]] of this spec"
                message = f"daemon {name}: `after`: no daemon {other}; {hint}"
                raise LocalError(with_line(message, text, "daemon", number))
    try:
        TopologicalSorter(after).prepare()
    except CycleError as error:
        circle = list(reversed(error.args[1]))
        shown = circle if len(circle) <= 8 else [*circle[:6], "…", circle[-1]]
        message = f"daemon {' → '.join(shown)}: `after`: circular dependency; remove one `after`"
        number = list(after).index(circle[0]) + 1
        raise LocalError(with_line(message, text, "daemon", number)) from error


def _checked(what: str, key: str, check: Callable[[], Any]) -> Any:
    try:
        return check()
    except (ValueError, LocalError) as error:
        raise _WrongKey(
            f"{what}: `{key}`: {with_advice(printable(str(error), 320), 'correct it')}", key
        ) from error


def _float_settings(daemon: DaemonSpec) -> Iterable[tuple[str, float]]:
    yield "grace_s", daemon.grace_s
    yield "start_timeout_s", daemon.start_timeout_s
    if daemon.health is not None:
        yield "health.interval_s", daemon.health.interval_s
        yield "health.timeout_s", daemon.health.timeout_s
