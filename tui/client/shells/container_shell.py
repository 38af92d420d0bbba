"""Builds the remote command that opens a shell in a container or a folder, to run through the operator's own ssh login."""

import re
from collections.abc import Sequence

from discovery.errors import Refused

ENGINES = ("docker", "podman")
CONTAINER_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.-]*")
"""Names that Docker and Podman allow. None of them looks like an option."""
DEFAULT_SHELL = ("sh", "-c", "command -v bash >/dev/null && exec bash; exec sh")

_SCRIPT = """
engines=$1; name=$2; shift 2;
if [ -t 0 ]; then flags=-it; sudo=sudo; else flags=-i; sudo="sudo -n"; fi;
reason=;
for prefix in "" "$sudo"; do
  for engine in $engines; do
    command -v $engine >/dev/null || continue;
    if error=$($prefix $engine container inspect "$name" 2>&1 >/dev/null </dev/null); then
      exec $prefix $engine exec $flags "$name" "$@";
    fi;
    reason=${reason:-$error};
  done;
  [ "$(id -u)" -ne 0 ] && command -v sudo >/dev/null || break;
done;
set -f;
echo "qd: $name: user $(id -un) cannot open this container:" ${reason:-no container engine is in the PATH}";"
  "log in as its owner with qd ssh USER@HOST/$name" >&2;
exit 1
"""
"""Shell script that runs `docker exec` or `podman exec`, whichever has the container. Uses sudo only if necessary."""


def exec_command(container: str, engine: str | None = None, argv: Sequence[str] = ()) -> str:
    """Returns the command line that runs `argv`, or a shell, in a container. Tries both engines if `engine` is unknown.

    The arguments are passed unchanged, except that a single argument with spaces is run with `sh -c`.
    """
    if not CONTAINER_NAME.fullmatch(container):
        raise Refused(
            "unknown", f"{container!r}: not a container name; `qd services --all` lists the containers"
        )
    if len(argv) == 1 and len(argv[0].split()) > 1:
        argv = ("sh", "-c", argv[0])
    engines = engine if engine in ENGINES else " ".join(ENGINES)
    script = " ".join(_SCRIPT.split())  # csh allows no line break in quotes
    arguments = (script, "sh", engines, container, *(argv or DEFAULT_SHELL))
    return "sh -c " + " ".join(map(_quote, arguments))


def folder_command(folder: str) -> str:
    """Returns the command line that starts the user's shell in `folder`, or at home if the user can't enter it."""
    script = 'cd -- "$1"; exec "${SHELL:-sh}" -l'
    return "sh -c " + " ".join(map(_quote, (script, "sh", folder)))


def _quote(argument: str) -> str:
    """Quotes an argument for any login shell. Even in single quotes, fish interprets a backslash and csh a `!`."""
    escaped = re.sub(r"['\\!]", lambda match: f"'\\{match[0]}'", argument)
    return f"'{escaped}'"
