"""Reads the settings of one home from flags, the environment and config.toml.

A flag wins over `QD_<OPTION>`, which wins over the key in `config/config.toml`. Errors are reported before anything starts,
in one line that names the source of the value, the reason and the cure.
"""

from __future__ import annotations

import os
from collections.abc import Container, Iterable, Mapping
from pathlib import Path
from typing import Any

import msgspec

from agent.core import restrictions
from agent.core.settings import option_parsers as parse
from agent.core.settings.options import AGENT_OPTIONS, CLIENT_OPTIONS, ONE_START, SECTIONS, Option
from agent.process.system.textfiles import decode_text, parse_toml
from discovery.errors import LocalError
from discovery.identity import default_name
from discovery.lifecycle import State
from discovery.member import Addr, Record, tags_excess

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
    """Bytes."""
    rtt_limit: int = 250
    """Milliseconds."""
    ssh_port: int = 22
    update_command: tuple[str, ...]
    reboot_command: tuple[str, ...] = ()
    metrics: Addr | None = None
    back_within: int | None = 180_000
    """Milliseconds; None for `never`."""
    workstation: bool = False
    max_role: str = "admin"
    ignore_services: tuple[str, ...] = ()
    refresh_patches: bool = True
    never_restart: tuple[str, ...] = ()
    ignore_disks: tuple[str, ...] = ()
    disk_full: float | None = None
    ignore_hardware: tuple[str, ...] = ()
    drive_types: tuple[str, ...] = ()
    ignore_unwatched: tuple[str, ...] = ()
    stdin_goodbye: bool
    machine: str | None = None
    home: Path | None
    words: dict[str, list[str]] = {}
    """Options for another start of this node as words of a command line, by name. Without those of config.toml."""
    sources: dict[str, str] = {}
    """The source of each option that was set: `flag`, `env`, `file` or `spec`."""

    @property
    def ends_with_console(self) -> bool:
        """True for the node that an open console runs, and False for `qd agent --kind console`."""
        return self.kind == "console" and self.stdin_goodbye

    @property
    def restriction(self) -> str:
        """Name of the node's restriction; empty if it has none."""
        return restrictions.CONSOLE if self.ends_with_console else ""

    @property
    def back_within_s(self) -> float | None:
        """Seconds for which a node that has left may be gone before it counts as dead; None for `never`."""
        return None if self.back_within is None else self.back_within / 1000


def load(
    flags: Mapping[str, Any],
    config_dir: Path | None,
    environ: Mapping[str, str] | None = None,
    *,
    on_command_line: Container[str] = (),
) -> Settings:
    """Returns the settings of an agent, or raises LocalError. `flags`: the values from click (unset: None or an empty
    tuple). `config_dir`: `Home.config`, which may have a config.toml. A mesh is always required: there is no default.

    `on_command_line` names the options given as flags, because click also puts environment variables into `flags`."""
    values = resolve(AGENT_OPTIONS, flags, config_dir, environ)
    if values["mesh"] is None:
        raise LocalError("mesh: not specified; set it with --mesh, QD_MESH or `mesh` in config.toml")
    values["tag"] = dict(values["tag"])
    sources = _sources(flags, config_dir, os.environ if environ is None else environ, on_command_line)
    settings = Settings(**values, words=_command_words(flags), sources=sources)
    if settings.tag:
        _check_tags(settings)
    return settings


def _sources(
    flags: Mapping[str, Any],
    config_dir: Path | None,
    environ: Mapping[str, str],
    on_command_line: Container[str],
) -> dict[str, str]:
    written = read_file(config_dir / CONFIG_FILE) if config_dir else {}
    sources = {}
    for option in AGENT_OPTIONS:
        if environ.get(option.variable, "").strip() and option.name not in on_command_line:
            sources[option.name] = "env"
        elif flags.get(option.name) not in (None, ()):
            sources[option.name] = "flag"
        elif option.name in written:
            sources[option.name] = "file"
    return sources


def _command_words(flags: Mapping[str, Any]) -> dict[str, list[str]]:
    """Returns the given options as words of a command line, by name."""
    found = {}
    for option in AGENT_OPTIONS:
        value = flags.get(option.name)
        if not value or option.name in ONE_START:
            continue
        texts = value if option.many else [parse.path(value) if option.read is parse.path else value]
        found[option.name] = (
            [option.switch]
            if option.flag
            else [word for text in texts for word in (option.switch, str(text))]
        )
    return found


def _check_tags(settings: Settings) -> None:
    """Raises LocalError if the tags don't fit into the member record with its largest other fields."""
    from agent.process.system.bind_scope import BindScope, own_addrs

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
    written = read_file(path) if path else {}
    values = {}
    for option in options:
        given, variable = flags.get(option.name), environ.get(option.variable, "").strip()
        if given is not None and given != ():
            same = variable and variable == (" ".join(map(str, given)) if option.many else str(given))
            values[option.name] = _read(option, given, option.variable if same else option.switch)
        elif variable:
            values[option.name] = _read(
                option, variable.split() if option.many else variable, option.variable
            )
        elif option.name in written:
            values[option.name] = _read(option, written[option.name], f"{path}: {option.name}")
        else:
            values[option.name] = () if option.many else option.default
    return values


def read_section(name: str, config_dir: Path | None) -> dict[str, Any]:
    """Returns one program's table of config.toml, such as `console`: every key, with its default if unset."""
    path = config_dir / CONFIG_FILE if config_dir else None
    written = read_file(path).get(name, {}) if path else {}
    return {
        option.name: _read(option, written[option.name], f"{path}: {name}.{option.name}")
        if option.name in written
        else option.default
        for option in SECTIONS[name]
    }


def check_file(config_dir: Path) -> None:
    """Raises LocalError for the first value in config.toml that would stop an agent, a command or the console."""
    written = resolve((*AGENT_OPTIONS, *CLIENT_OPTIONS), {}, config_dir, {})
    for name in SECTIONS:
        read_section(name, config_dir)
    load({"mesh": written["mesh"] or "any"}, config_dir, {})


def custom_commands(config_dir: Path | None) -> object:
    """Returns the raw `[[command]]` tables of config.toml."""
    return read_file(config_dir / CONFIG_FILE).get(COMMAND, []) if config_dir else []


def read_file(path: Path) -> dict[str, Any]:
    """Reads config.toml and checks its keys (in any case, `-` counts as `_`); a missing file counts as empty."""
    try:
        written = parse_toml(decode_text(path.read_bytes()))
    except FileNotFoundError:
        return {}
    except OSError as error:
        raise LocalError(f"{path}: {error.strerror}; it must be a readable file") from error
    except (ValueError, LocalError) as error:
        raise LocalError(f"{path}: {error}") from error
    legal = {option.name: option for option in (*AGENT_OPTIONS, *CLIENT_OPTIONS)}
    known = {}
    for key, value in written.items():
        name = key.replace("-", "_").lower()
        if name in known:
            raise LocalError(f"{path}: {name}: set twice, in different spellings; keep one of them")
        if name in SECTIONS:
            known[name] = _check_section(path, name, value)
        elif name == COMMAND:
            known[name] = value
        elif name not in legal:
            raise _unknown(path, key, [option for option in legal if legal[option].in_file] + list(SECTIONS))
        elif not legal[name].in_file:
            option = legal[name]
            raise LocalError(f"{path}: {key}: can't be set here; use {option.switch} or {option.variable}")
        else:
            known[name] = value
    return known


def unknown_variables(environ: Mapping[str, str] | None = None) -> list[tuple[str, str]]:
    """Returns (variable, most similar valid one or "") for every unknown QD_ variable, for `qd doctor`."""
    environ = os.environ if environ is None else environ
    legal = sorted({option.variable for option in (*AGENT_OPTIONS, *CLIENT_OPTIONS)})
    return [
        (name, _nearest(name, legal))
        for name in sorted(environ)
        if name.startswith("QD_") and name not in legal
    ]


def _read(option: Option, value: Any, where: str) -> Any:
    if not option.many:
        return _read_one(option, value, where)
    if isinstance(value, Mapping) and option.name == _TAG:
        value = [f"{key}={word}" for key, word in value.items()]
    if isinstance(value, str) or not isinstance(value, Iterable):
        raise LocalError(f'{where}: not a list; write it as ["…", "…"]')
    items = tuple(_read_one(option, item, where) for item in value)
    if len(items) > option.limit:
        raise LocalError(f"{where}: {len(items)} items; the limit is {option.limit}")
    return items


def _read_one(option: Option, value: Any, where: str) -> Any:
    try:
        return option.read(value)
    except ValueError as error:
        raise LocalError(f"{where} {_shown(value)}: {error}") from error
    except LocalError as error:
        raise LocalError(f"{where}: {error}") from error


_TAG = "tag"


def _shown(value: Any) -> str:
    text = repr(value)
    return text if len(text) <= 80 else text[:77] + "…" + text[-1]


def _check_section(path: Path, name: str, value: Any) -> dict[str, object]:
    if not isinstance(value, dict):
        raise LocalError(f"{path}: {name}: not a table; write [{name}] and its keys below")
    legal = [option.name for option in SECTIONS[name]]
    for key in value:
        if key.replace("-", "_").lower() not in legal:
            raise _unknown(path, f"{name}.{key}", [f"{name}.{option}" for option in legal])
    return {key.replace("-", "_").lower(): inner for key, inner in value.items()}


def _unknown(path: Path, key: str, legal: list[str]) -> LocalError:
    near = _nearest(key, legal)
    hint = f"did you mean {near}?" if near else "`qd agent --help` lists the settings"
    return LocalError(f"{path}: unknown key {_shown(key)}; {hint}")


def _nearest(word: str, legal: list[str]) -> str:
    """Returns the most similar legal word; an empty string if none is similar."""
    import difflib

    return next(iter(difflib.get_close_matches(word, legal, n=1)), "")
