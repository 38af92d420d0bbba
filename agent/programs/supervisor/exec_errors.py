"""Explains why a command can't be executed, and how to correct it.

The system's own error is too short for that: "No such file or directory" has ten causes.
"""

import errno
import os
import platform
import shlex
import stat
import struct
from collections.abc import Mapping, Sequence
from pathlib import Path

from agent.system.files.path_calls import PathHangs, announce_path, call_on_path
from agent.system.processes.program import Program
from discovery.text import clean, os_text

HEAD_BYTES = 4096
SHEBANG = b"#!"
BOM = b"\xef\xbb\xbf"
ELF = b"\x7fELF"
PT_INTERP = 3
"""Type of the ELF program header that names the loader."""
MACHINES = {
    3: "i386",
    8: "mips",
    20: "ppc",
    21: "ppc64",
    22: "s390x",
    40: "arm",
    62: "x86_64",
    183: "aarch64",
    243: "riscv64",
    258: "loongarch64",
}
"""Values of e_machine in an ELF header, with the names of `uname -m`."""
RESOURCE_FIXES = {
    errno.EMFILE: "the agent has reached its limit of open files; raise it, in a unit with LimitNOFILE=",
    errno.ENFILE: "this host has reached its limit of open files; raise fs.file-max",
    errno.EAGAIN: "the limit of processes is reached; raise it, in a unit with TasksMax=",
    errno.ENOMEM: "this host has too little free memory",
}


def resource_error(error: OSError) -> str:
    """Returns the error's message, with a suggested fix if the agent or host has run out of a resource."""
    fix = RESOURCE_FIXES.get(error.errno or 0)
    return f"{error.strerror}; {fix}" if fix else str(error.strerror)


async def start_error(program: Program, error: Exception) -> str:
    """Explains why a program was not started, and names the program or its directory."""
    name = clean(program.argv[0], escape=True)
    cwd = program.cwd
    env = os.environ if program.env is None else program.env
    if isinstance(error, PathHangs):
        return clean(error, escape=True)
    if not isinstance(error, OSError):
        return f"{name}: {error}"

    def explain() -> str:
        if cwd is not None and not os.path.isdir(cwd):  # noqa: PTH112 - never raises
            return f"cwd {clean(cwd, escape=True)}: {directory_error(cwd, env)}"
        if cwd is not None and error.filename == cwd:
            return f"cwd {clean(cwd, escape=True)}: {error.strerror}"
        return f"{name}: {exec_error(program.argv, env, cwd, error)}"

    try:
        return await call_on_path(shlex.join(program.argv), explain)
    except OSError:
        return f"{name}: {resource_error(error)}"


def exec_error(command: Sequence[str], env: Mapping[str, str], cwd: str | None, error: OSError) -> str:
    """Explains the error of a command that the system refused to execute."""
    return os_text(_explain(command, env, cwd, error))


def _explain(command: Sequence[str], env: Mapping[str, str], cwd: str | None, error: OSError) -> str:
    program = command[0]
    system_error = error.strerror or type(error).__name__
    path = _find_program(program, env, cwd)
    if path is None:
        return _explain_missing(program, env, system_error)
    if path.is_dir():
        return "is a directory; name the program in it"
    if error.errno == errno.EACCES:
        return f"{system_error}; {_explain_permission(path)}"
    if error.errno in (errno.ENOENT, errno.ENOEXEC):
        return _explain_format(path)
    return system_error


def failure_hint(command: Sequence[str], env: Mapping[str, str], cwd: str | None) -> str:
    """Returns a probable reason why a program failed after it had started, or "" if none is known.

    It detects `~/` in an argument, which only a shell expands, and scripts with Windows line endings. Does blocking I/O.
    """
    for arg in command[1:]:
        if arg.startswith("~/"):
            return f"`~` is not expanded in `{clean(arg, escape=True)}`; {_full_path_hint(arg, env)}"
    for arg in command:
        announce_path(Path(cwd or ".") / arg)
        if _first_line(_read_head(Path(cwd or ".") / arg)).endswith(b"\r"):
            return f"{clean(arg, escape=True)} has Windows line endings; save it with Unix line endings"
    return ""


def directory_error(cwd: str, env: Mapping[str, str]) -> str:
    """Explains why a daemon can't start in its `cwd`."""
    if cwd.startswith("~"):
        return f"`~` is not expanded here; {_full_path_hint(cwd, env)}"
    return "is not a directory" if os.path.exists(cwd) else "no such directory; create it"  # noqa: PTH110


def _find_program(program: str, env: Mapping[str, str], cwd: str | None) -> Path | None:
    """Searches for a program as a shell would with PATH, but also accepts a file that isn't executable."""
    folders = [""] if "/" in program else os.get_exec_path(env)
    paths = [Path(cwd or ".") / folder / program for folder in folders]
    return next((path for path in paths if os.path.exists(path)), None)  # noqa: PTH110 - never raises


def _explain_missing(program: str, env: Mapping[str, str], system_error: str) -> str:
    if program.startswith("~"):
        return f"`~` is not expanded here; {_full_path_hint(program, env)}"
    if "$" in program:
        return '`$` is not expanded here; write the value itself, or use ["sh", "-c", "…"]'
    try:
        argv = shlex.split(program)
    except ValueError:
        argv = program.split()
    if len(argv) > 1:
        listed = ", ".join(f'"{clean(arg, escape=True)}"' for arg in argv)
        return f"no program has this name; `command` is a list of arguments: [{listed}]"
    if "/" in program:
        return system_error
    folders = clean(":".join(os.get_exec_path(env)), escape=True)
    return f"{system_error}: not in PATH ({folders}); install it or use its full path"


def _full_path_hint(arg: str, env: Mapping[str, str]) -> str:
    home = env.get("HOME")
    if home is None or not arg.startswith("~/"):
        return "use the full path"
    return f"write {clean(home.rstrip('/') + arg[1:], escape=True)}"


def _explain_permission(path: Path) -> str:
    if not path.stat().st_mode & 0o111:
        return f"it is not executable: chmod +x {clean(path, escape=True)}"
    if os.statvfs(path).f_flag & os.ST_NOEXEC:
        return "its file system is mounted `noexec`"
    interpreter = _interpreter(_read_head(path))
    if interpreter and not os.access(interpreter, os.X_OK):
        return f"its interpreter {clean(interpreter, escape=True)} is not executable"
    return "the daemon's user may not execute it"


def _explain_format(path: Path) -> str:
    """Explains why an existing file's format can't be executed on this host."""
    head = _read_head(path)
    if head.startswith(ELF):
        return _explain_elf(head)
    if head.startswith(SHEBANG):
        if _first_line(head).endswith(b"\r"):
            return "has Windows line endings; save it with Unix line endings"
        interpreter = _interpreter(head)
        if not interpreter:
            return "its first line names no interpreter"
        return f"its interpreter {clean(interpreter, escape=True)} is missing; install it or correct the first line"
    if head.startswith(BOM + SHEBANG):
        return "begins with a byte-order mark; save it without"
    if not head:
        return "is empty"
    return "is not a program for this host; a script names its interpreter in the first line, like #!/bin/sh"


def _explain_elf(head: bytes) -> str:
    # The offsets are EI_DATA (5), EI_CLASS (4) and e_machine (18) of elf(5).
    order = ">" if head[5:6] == b"\x02" else "<"
    is_64_bit = head[4:5] == b"\x02"
    try:
        (machine,) = struct.unpack_from(f"{order}H", head, 18)
        built_for = MACHINES.get(machine, f"machine {machine}")
        loader = _elf_loader(head, order, is_64_bit)
    except struct.error:
        return "is incomplete"
    if loader and not Path(loader).exists():
        return f"is built for {built_for} and needs a loader that is missing: {clean(loader, escape=True)}"
    return f"is built for {built_for}; this host is {platform.machine()}"


def _elf_loader(head: bytes, order: str, is_64_bit: bool) -> str:
    """Returns the path of the loader that an ELF file names, or "" for a static program."""
    # Layout of the file header and the program headers, named as in elf(5).
    offset_format = order + ("Q" if is_64_bit else "I")
    e_phoff_at = 32 if is_64_bit else 28
    e_phentsize_at = 54 if is_64_bit else 42
    p_offset_at = 8 if is_64_bit else 4

    (table_start,) = struct.unpack_from(offset_format, head, e_phoff_at)
    entry_size, entry_count = struct.unpack_from(f"{order}2H", head, e_phentsize_at)
    for index in range(entry_count):
        entry_start = table_start + index * entry_size
        (entry_type,) = struct.unpack_from(f"{order}I", head, entry_start)
        if entry_type == PT_INTERP:
            (offset,) = struct.unpack_from(offset_format, head, entry_start + p_offset_at)
            return os.fsdecode(head[offset:].partition(b"\0")[0])
    return ""


def _interpreter(head: bytes) -> str:
    argv = _first_line(head).removeprefix(SHEBANG).split()
    return os.fsdecode(argv[0]) if head.startswith(SHEBANG) and argv else ""


def _first_line(head: bytes) -> bytes:
    return head.partition(b"\n")[0]


def _read_head(path: Path) -> bytes:
    """Returns the first bytes of a regular file; b"" for anything else."""
    try:
        if stat.S_ISREG(path.stat().st_mode):
            with path.open("rb") as f:
                return f.read(HEAD_BYTES)
    except OSError, ValueError:
        pass
    return b""
