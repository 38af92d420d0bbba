"""Fills environment variables into a Gatus configuration, and keeps credentials out of the values that are printed."""

import re
from collections.abc import Mapping

from agent.text.passwords import is_secret
from discovery.errors import LocalError
from tui.model.importing.monitor import READABLE_HEADERS

VARIABLE = re.compile(r"\$\$|\$\{([^}]{1,100})\}|\$(\w+)")
"""A variable, or `$$`, which stands for a dollar sign."""
ENV_FILE_MAX_BYTES = 1 << 20
FILLED_MAX_CHARS = 16 << 20
_ASSIGNMENT = re.compile(r"(?:export\s+)?([\w.-]+)(?:\s*=(.*))?")
_QUOTED = re.compile(r"""(?:"((?:[^"\\]|\\.)*)"|'([^']*)')\s*(?:#.*)?""")


def parse_env_file(text: str) -> dict[str, str]:
    """Parses the `NAME=VALUE` lines of a Compose `.env` file. A LocalError for invalid input never reveals a value."""
    variables = {}
    for number, line in enumerate(map(str.strip, text.splitlines()), 1):
        if not line or line.startswith("#"):
            continue
        assignment = _ASSIGNMENT.fullmatch(line)
        if assignment is None:
            raise LocalError(f"line {number}: not an assignment; write NAME=VALUE")
        name, value = assignment.groups()
        if value is not None:  # a bare name takes its value from the environment
            variables[name] = _unquote(value, number)
    return variables


def _unquote(value: str, line_number: int) -> str:
    if not value.lstrip().startswith(("'", '"')):
        return re.sub(r"\s#.*", "", value).strip()
    quoted = _QUOTED.fullmatch(value.strip())
    if quoted is None:
        raise LocalError(f'line {line_number}: unbalanced quotes; write NAME="VALUE" on one line')
    if quoted[1] is None:
        return quoted[2]
    return re.sub(r'\\(["\\$])', r"\1", quoted[1])


def unfilled_names(text: str) -> list[str]:
    """Returns the names of the environment variables in `text` that haven't been substituted."""
    return [braced or bare for braced, bare in VARIABLE.findall(text) if braced or bare]


class Variables:
    """Substitutes environment variables in a Gatus configuration, and leaves unknown ones as they are.

    The result is still in Gatus' notation, with `$$` for a dollar sign.
    """

    def __init__(self, values: Mapping[str, str]) -> None:
        self._values = values
        self._filled_chars = 0
        self.filled: set[str] = set()
        self.withheld: set[str] = set()
        """Credentials that weren't filled in, because the spec would have contained them."""

    def fill(self, value: object, path: tuple[str, ...] = ()) -> object:
        """Returns a copy of a parsed configuration with its environment variables substituted.

        Null values are dropped, because Gatus ignores them. `path` has the keys that lead to `value`.
        """
        if isinstance(value, dict):
            return {
                key: self.fill(item, (*path, str(key))) for key, item in value.items() if item is not None
            }
        if isinstance(value, list):
            return [self.fill(item, path) for item in value if item is not None]
        # Alert providers, storage and the like aren't imported.
        is_imported = path[0] in ("endpoints", "external-endpoints", "maintenance") or "default-alert" in path
        if isinstance(value, str) and is_imported:
            return VARIABLE.sub(lambda variable: self._value_of(variable, path), value)
        return value

    def _value_of(self, variable: re.Match[str], path: tuple[str, ...]) -> str:
        name = variable[1] or variable[2]
        if name is None or name not in self._values:
            return variable[0]
        value = self._values[name]
        if _is_credential(name, value) and not _becomes_secret(path):
            self.withheld.add(name)
            return variable[0]
        self.filled.add(name)
        self._filled_chars += len(value)
        if self._filled_chars > FILLED_MAX_CHARS:
            raise ValueError("the file is too large once its variables are filled in")
        return value.replace("$", "$$")


def _is_credential(name: str, value: str) -> bool:
    if name.upper().endswith(("HOST", "DOMAIN", "_PORT")) and re.fullmatch(r"[\w.-]+", value):
        return False  # A variable such as AUTH_HOST isn't a credential.
    # A host name with a digit would look like a random key.
    is_host_name = re.fullmatch(r"(?:[a-z0-9-]+\.)+[a-z]{2,12}", value) is not None
    return is_secret(name, "" if is_host_name else value)


def _becomes_secret(path: tuple[str, ...]) -> bool:
    """Returns True if the value at this path of the configuration is stored as a secret, and not in the spec."""
    match path:
        case ("endpoints", "headers", header):
            return header.lower() not in READABLE_HEADERS
    return path == ("external-endpoints", "token")
