"""Lists everything that a version offers to people, scripts and files. Works with the code of any released version on
PYTHONPATH.

`missing_paths` finds what one version offered and another one does not.
"""

import ast
import importlib
import inspect
import json
import pkgutil
import runpy
import sys
import warnings
from pathlib import Path
from typing import Any

warnings.simplefilter("ignore")

STATUSES = ("OK", "FAILED", "USAGE", "UNREACHABLE", "NOT_AUTHORISED", "TIMED_OUT", "STALE")
QUESTIONS: dict[str, tuple[str, ...]] = {
    "nodes": ("nodes",),
    "node": ("node", "n1"),
    "meshes": ("meshes",),
    "daemons": ("daemons",),
    "failures": ("failures",),
    "events": ("events",),
    "chains": ("chains",),
    "audit": ("audit",),
    "operators": ("operators",),
    "doctor": ("doctor",),
    "tail": ("tail", "diary"),
    "apply --show": ("apply", "--show"),
    "view": ("view", "fleet"),
    "kill --dry-run": ("kill", "n1", "--dry-run"),
    "uncordon": ("uncordon", "n1"),
}
"""Commands that the node of the stored home is asked with --json. The tests compare the keys of the answers."""
LATER_QUESTIONS: dict[str, tuple[str, ...]] = {
    "alerts": ("alerts",),
    "history": ("history", "n1"),
    "services": ("services",),
    "top": ("top",),
    "run": ("run", "n1", "--", "true"),
    "view daemons": ("view", "daemons"),
    "nodes --all": ("nodes", "--all"),
}
"""Further commands, which exist since 0.2.0."""
QUESTIONS_0_3: dict[str, tuple[str, ...]] = {
    "changes": ("changes", "--since", "1h"),
    "search": ("search", "web"),
    "specs": ("specs",),
    "jobs": ("jobs",),
}
"""Further commands, which exist since 0.3.0."""
QUESTIONS_0_4: dict[str, tuple[str, ...]] = {
    "status": ("status",),
    "checks": ("checks",),
    "check": ("check", "shop"),
    "contacts": ("contacts",),
    "secrets": ("secrets",),
}
"""Further commands, which exist since 0.4.0. Older homes have no rows for them."""
HOST_QUESTIONS_0_4: dict[str, tuple[str, ...]] = {
    "disks": ("disks",),
    "du": ("du", "n1:/etc"),
    "patches": ("patches",),
}
"""Lists of 0.4.0 whose rows depend on the machine. The tests compare their keys with the declared ones."""
QUESTIONS_0_6: dict[str, tuple[str, ...]] = {"config": ("config",)}
"""Further commands, which exist since 0.6.0."""
QUESTIONS_0_8: dict[str, tuple[str, ...]] = {"service": ("service", "n1/web")}
"""Further commands, which exist since 0.8.0. `json_keys` covers `qd ports` and `qd timers`, whose rows depend on the
machine."""
RUNTIME_CLASSES = ("agent.programs.engine_runtime:EngineRuntime", "agent.programs.loop:MeshLoop")
"""The daemon runtime, and the class of its `loop`."""


def offered() -> dict[str, Any]:
    """Returns commands with their flags, settings, keys of a spec, names of the SDK, methods of the SSH interface and
    exit statuses."""
    import click
    import msgspec

    import agent
    import demo_fleet
    from agent.daemons import sdk
    from tui.cli import program

    config = _first("agent.protocol.settings.config", "agent.core.settings.config", "agent.config")
    opmessage = _first(
        "agent.protocol.ops.message",
        "agent.core.ops.message",
        "agent.ops.message",
        "agent.control.message",
        "agent.opmessage",
    )
    failures = _first("tui.exit_codes", "tui.cli.failures")
    model = _first("agent.core.spec.spec_file", "agent.spec.spec_file", "agent.spec.model")
    reading = _first("agent.core.spec.parser", "agent.spec.parser", "agent.spec.reading")

    def flags(command: click.Command) -> dict[str, Any]:
        options = {name for p in command.params for name in (*p.opts, *p.secondary_opts)}
        found: dict[str, Any] = {"flags": sorted(name for name in options if name.startswith("-"))}
        if isinstance(command, click.Group):
            found["commands"] = {name: flags(each) for name, each in command.commands.items()}
        return found

    context = click.Context(program.program)
    named = {name: program.program.get_command(context, name) for name in program.COMMANDS}
    commands = {name: flags(command) for name, command in named.items() if command is not None}
    inner = {
        "health": model.HealthCheck,
        "control": model.ControlHooks,
        "resources": model.Resources,
    }
    tables = {**reading.TABLES, **inner}
    codes = [
        *getattr(opmessage, "NOT_AUTHORISED_CODES", getattr(opmessage, "NOT_AUTHORISED", ())),
        *failures.NAME_CODES,
        *failures.GONE_CODES,
        "superseded",
        "expired",
    ]
    return {
        "commands": commands,
        "demo": flags(demo_fleet.command),
        "settings": [option.name for option in (*config.AGENT_OPTIONS, *config.CLIENT_OPTIONS)],
        "console_settings": [option.name for option in config.SECTIONS["console"]],
        "spec": {name: [field.name for field in msgspec.structs.fields(of)] for name, of in tables.items()},
        "sdk": {
            "names": list(sdk.__all__),
            "daemon": [name for name in dir(sdk.MeshDaemon) if not name.startswith("_")],
        },
        "methods": _methods(Path(agent.__file__).parent),
        "ops": {name: verb.wire for name, verb in opmessage.VERBS.items()},
        "exit_status": {code: failures.refusal_status(code) for code in sorted(codes)}
        | {name: getattr(failures, name) for name in STATUSES},
    }


def offered_since_0_5() -> dict[str, Any]:
    """Returns the parts of the surface that are recorded since 0.5.0."""
    import agent

    # The table is loaded by path, because `docs` isn't installed, and must come from the same version as the code.
    root = Path(agent.__file__).parent.parent
    path = root / "tui/cli/json_keys.py"  # up to 0.6.0
    if not path.exists():
        path = root / "docs/json_keys.py"
    json_keys = runpy.run_path(str(path))

    return {
        "columns": declared_columns(),
        "json_keys": {name: list(json_keys["keys_of"](name)) for name in json_keys["ANSWERS"]},
        "python_api": python_api(),
    }


def declared_columns() -> dict[str, dict[str, list[str]]]:
    """Returns the column titles of each list command and each `qd view`, in order. An `optional` column is printed only if
    a row has a value for it."""
    from agent.views.fleet.fleet_columns import RELEASED_COLUMNS
    from agent.views.registry import LIST_VIEWS, VIEWS

    tables = {}
    for name, view in VIEWS.items():
        columns = {column.key: column for column in view.columns}
        optional = [_title(column) for column in view.columns if column.needs]
        first = []
        if name in ("fleet", "map"):  # their order in a pipe differs from the console's
            first = [columns.pop(key) for key in RELEASED_COLUMNS]
            optional += ["FAIL", "REASON"]
        titles = [_title(column) for column in (*first, *columns.values())]
        tables[f"view {name}"] = {"titles": titles, "optional": optional}
    tables["meshes"] = tables["view meshes"]
    for name, view in LIST_VIEWS.items():
        command = view.of.command_name
        if view.printed:
            tables[command] = {"titles": [_title(column) for column in view.printed], "optional": []}
        elif command:
            tables[command] = tables[f"view {name}"]
    return tables


def _title(column: Any) -> str:
    return str(column.title or column.key.upper())


def python_api() -> dict[str, Any]:
    """Returns the public functions and classes of the SDK and the daemon runtime, with their members and parameters."""
    from agent.daemons import sdk

    found = {}
    sdk_paths = [f"agent.daemons.sdk:{name}" for name in sdk.__all__]
    for path in (*sdk_paths, *RUNTIME_CLASSES):
        value = pkgutil.resolve_name(path)
        found[path] = _parameters(value)
        if not inspect.isclass(value):
            continue
        for name, member in inspect.getmembers(value):
            is_builtin = inspect.isbuiltin(member) or inspect.ismethoddescriptor(member)
            if not name.startswith("_") and not is_builtin:
                found[f"{path}.{name}"] = _parameters(member)
    return found


def _parameters(function: object) -> dict[str, int | None] | None:
    """Returns the position of each parameter of a function; a keyword-only parameter has none."""
    if not inspect.isfunction(function) and not inspect.ismethod(function):
        return None
    parameters = inspect.signature(function).parameters.values()
    return {
        parameter.name: None if parameter.kind is parameter.KEYWORD_ONLY else position
        for position, parameter in enumerate(parameters)
    }


def _first(*names: str) -> Any:
    """Imports the first of these modules that exists: the versions have different names for them."""
    for name in names:
        try:
            return importlib.import_module(name)
        except ModuleNotFoundError:
            continue
    raise ModuleNotFoundError(names[0])


def _methods(package: Path) -> dict[str, str | None]:
    """Returns the methods that an agent serves over SSH. Up to 0.3.0 they are found in the tables of its source, with their
    kind: `"nodes": streams(…)`."""
    if any(package.glob("*/rights.py")):
        return dict.fromkeys(_first("agent.protocol.rights", "agent.core.rights").RIGHTS)
    found: dict[str, str | None] = {}
    for path in package.rglob("*.py"):
        source = path.read_text(encoding="utf-8")
        if "calls(" not in source and "streams(" not in source:
            continue
        for node in ast.walk(ast.parse(source)):
            for key, value in zip(node.keys, node.values, strict=True) if isinstance(node, ast.Dict) else ():
                if isinstance(key, ast.Constant) and isinstance(value, ast.Call):
                    kind = getattr(value.func, "id", "")
                    if kind in ("calls", "streams"):
                        found[str(key.value)] = kind
    return found


def answer(text: str) -> Any:
    """Parses the output of a command with --json: one document, or one per line."""
    try:
        return json.loads(text)
    except ValueError:
        return [json.loads(line) for line in text.splitlines()]


def shape(value: Any) -> Any:
    """Returns the keys of a JSON document. For a list of rows, these are the keys that all rows have."""
    if isinstance(value, dict):
        return {str(key): shape(each) for key, each in value.items()}
    if isinstance(value, list):
        found: Any = None
        for each in value:
            found = _shared_keys(found, shape(each))
        return [found]
    return None


def _shared_keys(one: Any, other: Any) -> Any:
    if isinstance(one, dict) and isinstance(other, dict):
        return {key: _shared_keys(one[key], other[key]) for key in one if key in other}
    if isinstance(one, list) and isinstance(other, list):
        return [_shared_keys(one[0], other[0])]
    return other if one is None else one


def missing_paths(old: Any, new: Any, at: str = "") -> list[str]:
    """Returns the path of everything that `old` has and `new` lacks. Lists of names are compared without their
    order."""
    if isinstance(old, dict):
        if not isinstance(new, dict):
            return [at] if old else []
        gone = [f"{at}/{key}" for key in old if key not in new]
        return gone + [
            p for key in old if key in new for p in missing_paths(old[key], new[key], f"{at}/{key}")
        ]
    if isinstance(old, list) and old and not isinstance(old[0], str):
        return missing_paths(old[0], new[0] if isinstance(new, list) and new else None, f"{at}[]")
    if isinstance(old, list):
        return [f"{at}/{name}" for name in old if name not in (new or [])]
    return [] if old is None or old == new else [f"{at}: {old} is {new}"]


if __name__ == "__main__":
    surface = offered()
    if "--before-0.5" not in sys.argv:
        surface |= offered_since_0_5()
    print(json.dumps(surface))
