"""Loads settings from flags, the environment and config.toml.

A flag overrides `QD_<OPTION>`, which overrides the key in `config/config.toml`. An invalid value is reported before
anything starts, in one line with its source, the reason and the fix.
"""

import os
from collections.abc import Container, Iterable, Mapping
from pathlib import Path
from typing import Any
lazy import difflib

import msgspec

from agent.protocol import restrictions
from agent.protocol.settings import option_parsers as parse
from agent.protocol.settings.options import AGENT_OPTIONS, CLIENT_OPTIONS, SECTIONS, UNSAVED_OPTIONS, Option
from agent.text.textfiles import decode_text, parse_toml
from discovery.errors import LocalError
from discovery.identity import default_name
from discovery.lifecycle import State
from discovery.member import Addr, Record, tags_excess
lazy from agent.system.network.bind_scope import BindScope, own_addrs

CONFIG_FILE = "config.toml"
COMMAND = "command"
"""Table `[[command]]` of config.toml, which only the console reads and checks."""


class Settings(msgspec.Struct, frozen=True, kw_only=True):
    """Settings of `qd agent`, parsed and checked: one field per option."""

    mesh: str
    kind: str
    name: str | None
    bind: str
    port: int | None
    advertise: tuple[str, ...]
    join: tuple[Addr, ...]
    backbone: tuple[str, ...]
    nats_credentials: Path | None = None
    tag: dict[str, str]
    no_mdns: bool
    log: str
    log_level: str = "info"
    record: Path | None
    profile: str
    suspicion_ms: int | None
    cpu_budget: float
    mem_budget: float
    disk_budget: float = 95.0
    admin_chain_limit: int = 256 << 20
    """Size limit of the admin chain, in bytes."""
    rtt_limit: int = 250
    """Maximum round-trip time to nodes on which this node stores copies, in milliseconds."""
    ssh_port: int = 22
    update_command: tuple[str, ...]
    reboot_command: tuple[str, ...] = ()
    metrics: Addr | None = None
    back_within: int | None = 180_000
    """Milliseconds that the host may stay offline after a shutdown before it counts as dead; None for `never`."""
    workstation: bool = False
    max_role: str = "admin"
    read_only: bool = False
    ignore_services: tuple[str, ...] = ()
    refresh_patches: bool = True
    check_images: bool = False
    never_restart: tuple[str, ...] = ()
    ignore_disks: tuple[str, ...] = ()
    disk_full: float | None = None
    ignore_hardware: tuple[str, ...] = ()
    drive_types: tuple[str, ...] = ()
    ignore_unwatched: tuple[str, ...] = ()
    stdin_goodbye: bool
    machine: str | None = None
    home: Path | None
    restart_arguments: dict[str, list[str]] = {}
    """The command-line arguments for restarting this node, by option name. Excludes options from config.toml."""
    sources: dict[str, str] = {}
    """The source of each option that was set: `flag`, `env`, `file` or `spec`."""

    @property
    def ends_with_console(self) -> bool:
        """True if `qd console` started this node, so that the node exits when the console closes.

        False for a standalone `qd agent --kind console`.
        """
        return self.kind == "console" and self.stdin_goodbye

    @property
    def restriction(self) -> str:
        """The name of the rule set that forbids actions on this node, such as running programs.

        It is `console` for the node that `qd console` starts, `read_only` with `--read-only`, and otherwise empty.
        """
        if self.ends_with_console:
            return restrictions.CONSOLE
        return restrictions.READ_ONLY if self.read_only else ""

    @property
    def back_within_s(self) -> float | None:
        """The seconds that a host may stay offline after a shutdown before it counts as dead, or None for no limit."""
        return None if self.back_within is None else self.back_within / 1000


def load(
    flags: Mapping[str, Any],
    config_dir: Path | None,
    environ: Mapping[str, str] | None = None,
    *,
    on_command_line: Container[str] = (),
) -> Settings:
    """Returns an agent's settings. Raises LocalError if a value is invalid, or if no mesh is specified.

    `flags` has the values from click, with None or () for unset options. `config_dir` is the folder that may contain
    config.toml. `on_command_line` names the options given as flags, because click also puts environment variables into
    `flags`.
    """
    values = resolve(AGENT_OPTIONS, flags, config_dir, environ)
    if values["mesh"] is None:
        raise LocalError("mesh: not specified; set it with --mesh, QD_MESH or `mesh` in config.toml")
    values["tag"] = dict(values["tag"])
    sources = _sources(flags, config_dir, os.environ if environ is None else environ, on_command_line)
    settings = Settings(**values, restart_arguments=_restart_arguments(flags), sources=sources)
    if settings.tag:
        _check_tags(settings)
    return settings


def _sources(
    flags: Mapping[str, Any],
    config_dir: Path | None,
    environ: Mapping[str, str],
    on_command_line: Container[str],
) -> dict[str, str]:
    file_values = read_file(config_dir / CONFIG_FILE) if config_dir else {}
    sources = {}
    for option in AGENT_OPTIONS:
        if option.command_line_only:
            if flags.get(option.name):
                sources[option.name] = "flag"
        elif environ.get(option.variable, "").strip() and option.name not in on_command_line:
            sources[option.name] = "env"
        elif flags.get(option.name) not in (None, ()):
            sources[option.name] = "flag"
        elif option.name in file_values:
            sources[option.name] = "file"
    return sources


def _restart_arguments(flags: Mapping[str, Any]) -> dict[str, list[str]]:
    """Rebuilds the command-line arguments for restarting the agent, as in `{"port": ["--port", "7433"]}`.

    Unset options and those in UNSAVED_OPTIONS are omitted.
    """
    arguments = {}
    for option in AGENT_OPTIONS:
        value = flags.get(option.name)
        if not value or option.name in UNSAVED_OPTIONS:
            continue
        if option.flag:
            argv = [option.switch]
        elif option.many:
            argv = []
            for item in value:
                argv += [option.switch, str(item)]
        elif option.read is parse.path:
            argv = [option.switch, str(parse.path(value))]  # makes the path absolute
        else:
            argv = [option.switch, str(value)]
        arguments[option.name] = argv
    return arguments


def _check_tags(settings: Settings) -> None:
    """Raises LocalError if the configured tags are too large for the record that this node sends to its peers.

    The check leaves room for the record's other fields at their maximum size.
    """
    kind = settings.kind
    record = Record(
        pub=bytes(32),
        mesh=settings.mesh,
        name=settings.name or default_name(settings.mesh, kind, 0),
        kind=kind,
        incarnation=0,
        version=0,
        state=State.JOINING,
        addrs=own_addrs(BindScope.of(settings.bind), settings.bind, 65535, settings.advertise),
        build=12 * "0",
        host=bytes(8),
        tags=settings.tag,
    )
    excess = tags_excess(record)
    if excess > 0:
        size = len(msgspec.msgpack.encode(settings.tag))
        raise LocalError(
            f"tag: {size} bytes of tags, and the member record has room for {max(0, size - excess)}; "
            "use fewer or shorter tags"
        )


def resolve(
    options: Iterable[Option],
    flags: Mapping[str, Any],
    config_dir: Path | None,
    environ: Mapping[str, str] | None = None,
) -> dict[str, Any]:
    """Returns the value of every option by name: from the flag, the environment, the file, or its default."""
    environ = os.environ if environ is None else environ
    path = config_dir / CONFIG_FILE if config_dir else None
    file_values = read_file(path) if path else {}
    values = {}
    for option in options:
        flag_value = flags.get(option.name)
        variable = environ.get(option.variable, "").strip()
        # click passes None for an unset option, or () if the option is repeatable (`many`).
        if flag_value is not None and flag_value != ():
            # click also passes environment variables as flags, and an error must name the real source.
            is_from_env = variable and variable == (
                " ".join(map(str, flag_value)) if option.many else str(flag_value)
            )
            values[option.name] = _parse_option(
                option, flag_value, option.variable if is_from_env else option.switch
            )
        elif option.command_line_only:
            values[option.name] = option.default
        elif variable:
            values[option.name] = _parse_option(
                option, variable.split() if option.many else variable, option.variable
            )
        elif option.name in file_values:
            values[option.name] = _parse_option(option, file_values[option.name], f"{path}: {option.name}")
        else:
            values[option.name] = () if option.many else option.default
    return values


def read_section(name: str, config_dir: Path | None) -> dict[str, Any]:
    """Returns one program's table of config.toml, such as `console`: every key, with its default if unset."""
    path = config_dir / CONFIG_FILE if config_dir else None
    file_values = read_file(path).get(name, {}) if path else {}
    values = {}
    for option in SECTIONS[name]:
        if option.name in file_values:
            values[option.name] = _parse_option(
                option, file_values[option.name], f"{path}: {name}.{option.name}"
            )
        else:
            values[option.name] = option.default
    return values


def check_file(config_dir: Path) -> None:
    """Raises LocalError for the first value in config.toml that would stop an agent, a command or the console."""
    file_values = resolve((*AGENT_OPTIONS, *CLIENT_OPTIONS), {}, config_dir, {})
    for name in SECTIONS:
        read_section(name, config_dir)
    load({"mesh": file_values["mesh"] or "any"}, config_dir, {})


def custom_commands(config_dir: Path | None) -> object:
    """Returns the raw `[[command]]` tables of config.toml."""
    return read_file(config_dir / CONFIG_FILE).get(COMMAND, []) if config_dir else []


def read_file(path: Path) -> dict[str, Any]:
    """Reads config.toml, and validates its keys. A missing file counts as empty.

    Keys are case-insensitive, and `-` equals `_`. Raises LocalError if the file is unreadable or invalid.
    """
    try:
        file_values = parse_toml(decode_text(path.read_bytes()))
    except FileNotFoundError:
        return {}
    except OSError as error:
        raise LocalError(f"{path}: {error.strerror}; it must be a readable file") from error
    except (ValueError, LocalError) as error:
        raise LocalError(f"{path}: {error}") from error
    valid = {option.name: option for option in (*AGENT_OPTIONS, *CLIENT_OPTIONS)}
    values = {}
    for key, value in file_values.items():
        name = key.replace("-", "_").lower()
        if name in values:
            raise LocalError(f"{path}: {name}: set twice, in different spellings; keep one of them")
        if name in SECTIONS:
            values[name] = _check_section(path, name, value)
        elif name == COMMAND:  # The `[[command]]` tables are returned unvalidated.
            values[name] = value
        elif name not in valid:
            raise _unknown_key_error(
                path, key, [option for option in valid if valid[option].in_file] + list(SECTIONS)
            )
        elif not valid[name].in_file:
            option = valid[name]
            raise LocalError(f"{path}: {key}: can't be set here; use {option.switch} or {option.variable}")
        else:
            values[name] = value
    return values


def unknown_variables(environ: Mapping[str, str] | None = None) -> list[tuple[str, str]]:
    """Returns (variable, most similar valid one or "") for every unknown QD_ variable, for `qd doctor`."""
    environ = os.environ if environ is None else environ
    valid = sorted({option.variable for option in (*AGENT_OPTIONS, *CLIENT_OPTIONS)})
    return [
        (name, _closest_match(name, valid))
        for name in sorted(environ)
        if name.startswith("QD_") and name not in valid
    ]


def _parse_option(option: Option, value: Any, source: str) -> Any:
    if not option.many:
        return _parse_value(option, value, source)
    if isinstance(value, Mapping) and option.name == "tag":
        value = [f"{key}={word}" for key, word in value.items()]
    if isinstance(value, str) or not isinstance(value, Iterable):
        raise LocalError(f'{source}: not a list; write it as ["…", "…"]')
    items = tuple(_parse_value(option, item, source) for item in value)
    if len(items) > option.limit:
        raise LocalError(f"{source}: {len(items)} items; the limit is {option.limit}")
    return items


def _parse_value(option: Option, value: Any, source: str) -> Any:
    try:
        return option.read(value)
    except ValueError as error:
        raise LocalError(f"{source} {_short_repr(value)}: {error}") from error
    except LocalError as error:
        raise LocalError(f"{source}: {error}") from error


def _short_repr(value: Any) -> str:
    text = repr(value)
    return text if len(text) <= 80 else text[:77] + "…" + text[-1]


def _check_section(path: Path, name: str, value: Any) -> dict[str, object]:
    if not isinstance(value, dict):
        raise LocalError(f"{path}: {name}: not a table; write [{name}] and its keys below")
    valid = [option.name for option in SECTIONS[name]]
    for key in value:
        if key.replace("-", "_").lower() not in valid:
            raise _unknown_key_error(path, f"{name}.{key}", [f"{name}.{option}" for option in valid])
    return {key.replace("-", "_").lower(): inner for key, inner in value.items()}


def _unknown_key_error(path: Path, key: str, valid: list[str]) -> LocalError:
    suggestion = _closest_match(key, valid)
    hint = f"did you mean {suggestion}?" if suggestion else "`qd agent --help` lists the settings"
    return LocalError(f"{path}: unknown key {_short_repr(key)}; {hint}")


def _closest_match(word: str, valid: list[str]) -> str:
    """Returns the valid name that is most similar to `word`, or an empty string if none is similar."""
    return next(iter(difflib.get_close_matches(word, valid, n=1)), "")
