"""Reads the files of a unit as `systemctl cat` prints them, without the values of variables and credentials."""

import os
import re
import shlex
import stat
from collections.abc import Iterator, Sequence
from functools import partial
from pathlib import Path

from agent.host.services.command_text import argv_text, shell_text, variable_names
from agent.system.files.path_calls import call_on_path
from agent.text import HIDDEN
from agent.text.masking import Masked, Source, mask, mask_message
from discovery.text import error_text

FILE_MAX_BYTES = 64 * 1024
SHARED_FOLDERS = ("/usr/lib/systemd/", "/usr/local/lib/systemd/", "/etc/systemd/user/", "/etc/xdg/systemd/")
"""The folders in which a user's systemd finds units that the user doesn't own."""
_SETTING = re.compile(r"([#;\s]*)([\w-]+)\s*=\s*(.*)")
"""Also matches a setting that is commented out, because it may still have its secret."""


async def read_definition(files: Sequence[str], environment: Sequence[str], uid: int | None) -> list[Masked]:
    """Returns the masked text of a unit's files, each headed by its path. `uid` is set for another user's unit."""
    lines: list[Masked] = []
    for file in files:
        if lines:
            lines.append(mask(Source.COMMAND_LINE, ""))
        lines.append(mask(Source.SETTING, f"# {file}"))
        try:
            text = await call_on_path(file, partial(_read, file, uid))
        except OSError as error:
            lines.append(mask_message(f"# can't be read: {error_text(error)}"))
        else:
            lines += public_lines(text, environment)
    return lines


def _read(file: str, uid: int | None) -> str:
    # A user chooses the paths that their systemd reports. O_PATH doesn't open a device or wait for a pipe.
    descriptor = os.open(file, os.O_PATH | os.O_CLOEXEC)
    try:
        opened = Path(f"/proc/self/fd/{descriptor}")
        status = os.fstat(descriptor)
        if not stat.S_ISREG(status.st_mode):
            return ""  # a masked unit is a link to /dev/null
        if uid not in (None, status.st_uid) and not str(opened.readlink()).startswith(SHARED_FOLDERS):
            raise PermissionError("it belongs to another user")
        with opened.open("rb") as stream:
            content = stream.read(FILE_MAX_BYTES + 1)
    finally:
        os.close(descriptor)
    if len(content) > FILE_MAX_BYTES:
        raise OSError(f"it is larger than {FILE_MAX_BYTES // 1024} KiB")
    return content.decode("utf-8-sig", errors="backslashreplace")


def public_lines(text: str, environment: Sequence[str]) -> list[Masked]:
    """Returns the masked lines of a unit file. `environment` has the unit's variables, as `NAME=VALUE`."""
    lines = []
    for line in _logical_lines(text):
        setting = _SETTING.fullmatch(line)
        if setting is None:
            lines.append(shell_text(line, environment))
        else:
            comment, key, value = setting.groups()
            public = _public_value(key, value, environment, is_comment=bool(comment))
            lines.append(mask(Source.COMMAND_LINE, f"{comment}{key}={public}"))
    return lines


def _logical_lines(text: str) -> Iterator[str]:
    """Joins each line that ends in a backslash with the next, so that a value is masked as a whole."""
    pending = ""
    for physical in re.split(r"\r\n|[\n\r\0]", text.rstrip()):
        line = physical.strip()
        is_comment = line.startswith(("#", ";"))
        if pending.startswith(("#", ";")) and not is_comment:
            yield pending.rstrip()
            pending = ""
        elif pending and is_comment and not pending.startswith(("#", ";")):
            continue  # systemd skips comments inside a value
        if line.endswith("\\"):
            pending += line[:-1].rstrip() + " "
        else:
            yield pending + line
            pending = ""
    if pending:
        yield pending.rstrip()


def _public_value(key: str, value: str, environment: Sequence[str], *, is_comment: bool) -> str:
    if not value:
        return value
    kind = key.lower()  # systemd ignores a misspelt setting, but it has the secret all the same
    if kind.startswith("env") and "file" not in kind:
        # Only names that systemd confirms, because a part of a value can look like a name.
        names = [name for name in re.findall(r"(\w+)=", value) if name in variable_names(environment)]
        return " ".join(f"{name}={HIDDEN}" for name in dict.fromkeys(names)) or HIDDEN
    if kind.startswith(("setcredential", "standardinputtext", "standardinputdata")):
        return HIDDEN
    if kind.startswith("exec"):
        return _public_command(value, environment)
    is_variable = (is_comment and "_" in key) or key.isupper()  # a line that lacks `Environment=`
    if is_variable:
        return HIDDEN
    return shell_text(value, environment if key == "Description" or is_comment else ())


def _public_command(command: str, environment: Sequence[str]) -> str:
    try:
        argv = shlex.split(command)
    except ValueError:  # quotes that only systemd understands
        return f"{shell_text(command.split()[0], environment)} {HIDDEN}"
    masked = argv_text(argv, environment)
    has_secret = HIDDEN in masked or masked != argv_text(argv)
    # Splitting changes the quotes, so a command without secrets stays as it was written.
    return masked if has_secret else shell_text(command, environment)
