"""Lets root work in the folders of a read-only agent with only the rights of their owner.

The owner can replace any path there with a symlink, which root would follow to any file of the host.

`qd deploy` sends this module to hosts, so it uses only the standard library.
"""

import contextlib
import errno
import os
import pwd
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

AGENT_USER = "quarterdeck"
"""The system user that runs the agent of a read-only host."""
NO_LOGIN_SHELLS = ("/nologin", "/false")
SYSTEM_HOME = Path("/var/lib/quarterdeck")
READ_ONLY_MARK = Path("/opt/quarterdeck/read-only.conf")
"""A copy of the drop-in, which exists while SYSTEM_HOME has the files of a read-only agent.

Their owner isn't proof enough: if somebody deletes the drop-in, systemd gives them to root at the next start.
"""
PROGRAM_EVENTS = frozenset({"subprocess.Popen", "os.exec", "os.posix_spawn", "os.spawn", "os.system"})
"""Python's audit events for starting a program."""


class Account(NamedTuple):
    uid: int
    gid: int


def agent_account() -> Account | None:
    """Returns the ids of the user that runs read-only agents, or None if the host has no such user."""
    try:
        user = pwd.getpwnam(AGENT_USER)
    except KeyError:
        return None
    # A login account of this name may run a user service. On a read-only host, the admin has changed the shell.
    if not user.pw_shell.endswith(NO_LOGIN_SHELLS) and not os.path.lexists(READ_ONLY_MARK):
        return None
    return Account(user.pw_uid, user.pw_gid)


def is_agent_user(uid: int) -> bool:
    """Returns True if `uid` is the user that runs read-only agents."""
    account = agent_account()
    return account is not None and account.uid == uid


def agent_owner_of(path: Path) -> Account | None:
    """Returns the account that runs read-only agents, if this process is root and that account controls `path`.

    The folders are checked from the top, because the owner of a folder can redirect everything below it.
    """
    if os.geteuid() != 0:
        return None
    if path.is_relative_to(SYSTEM_HOME) and READ_ONLY_MARK.exists():
        return agent_account()
    for folder in (*reversed(path.parents), path):
        try:
            uid = folder.stat().st_uid
        except OSError:
            return None
        if uid != 0 and is_agent_user(uid):
            return agent_account()
    return None


@contextlib.contextmanager
def acting_as(owner: Account | None) -> Iterator[None]:
    """Makes a root process, with all its threads, access files as `owner` during the block. Does nothing for None."""
    if owner is None:
        yield
        return
    with contextlib.ExitStack() as restore:
        restore.callback(os.setgroups, os.getgroups())
        os.setgroups([])
        restore.callback(os.setegid, os.getegid())
        os.setegid(owner.gid)
        restore.callback(os.seteuid, 0)
        os.seteuid(owner.uid)
        yield


def become(owner: Account) -> None:
    """Permanently switches a root process to `owner`, and forbids it to start programs.

    The owner's settings can name programs, which would inherit root's terminal and could type into root's shell.
    """
    user = pwd.getpwuid(owner.uid)
    os.setgroups([])
    os.setgid(owner.gid)
    os.setuid(owner.uid)
    os.environ.update(HOME=user.pw_dir, USER=user.pw_name, LOGNAME=user.pw_name)
    sys.addaudithook(_forbid_programs)


def _forbid_programs(event: str, _arguments: object) -> None:
    if event in PROGRAM_EVENTS:
        raise PermissionError(errno.EPERM, "root's qd starts no programs with a read-only agent's settings")
