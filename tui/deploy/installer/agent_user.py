"""Creates and removes the system user of a read-only agent, and gives folders to that user.

This module is sent to the host with `on_host`, so it uses only the standard library and `ssh_login.SENT`.
"""

import os
import pwd
import stat
from pathlib import Path

from agent.system.files.folder_owner import AGENT_USER, Account, agent_account
from tui.deploy.installer.agent_service import run_command
from tui.deploy.installer.host_command import GROUP, make_group
from tui.deploy.installer.host_order import InstallError, last_message, respond

MADE_USER = "made-user"
"""Marker file in the code folder: `qd deploy` created the user, so `qd undeploy` may delete the user."""
HIGHEST_UID = 899
"""Many container images run as 999, which `useradd` would choose first. The agent could signal their processes."""


def make_user(code: Path, home: Path) -> Account:
    """Returns the agent's user, which is created if necessary. Raises InstallError if a person has that user name."""
    make_group(code)
    if not _user_exists():
        (code / MADE_USER).touch()
        options = ["--system", "--key", f"SYS_UID_MAX={HIGHEST_UID}", "--gid", GROUP, "--home-dir", str(home)]
        result = run_command(["useradd", *options, "--shell", "/usr/sbin/nologin", AGENT_USER])
        if result.returncode:
            (code / MADE_USER).unlink()
            raise InstallError(
                f"user {AGENT_USER}: {last_message(result.stderr)}; create it there as a system user without a login"
            )
    account = agent_account()
    if account is None:
        raise InstallError(
            f"user {AGENT_USER}: has a login shell, and a read-only agent needs that name for an "
            "account of its own; rename the user"
        )
    return account


def _user_exists() -> bool:
    try:
        pwd.getpwnam(AGENT_USER)
    except KeyError:
        return False
    return True


def remove_user(code: Path) -> None:
    """Deletes the agent's user if `qd deploy` created it."""
    account = agent_account() if (code / MADE_USER).exists() else None
    if account is None:
        return
    result = run_command(["userdel", AGENT_USER])
    if result.returncode:
        respond(step=f"kept the user {AGENT_USER}: {last_message(result.stderr)}")
    else:
        respond(
            step=f"removed the user {AGENT_USER}; if you granted it folders, run `setfacl -x u:{account.uid} FOLDER`, "
            "because a later user may get that id"
        )


def give_folder(top: Path, account: Account) -> None:
    """Recursively changes the owner of the folder `top`, without following links. Creates the folder if necessary.

    The owner of `top` itself changes last, and so shows that the work is complete.
    """
    top.mkdir(mode=0o700, parents=True, exist_ok=True)
    if top.stat().st_uid == account.uid:
        return
    for _, folders, files, folder_fd in os.fwalk(top.resolve(), topdown=False):
        for name in (*folders, *files):
            info = os.stat(name, dir_fd=folder_fd, follow_symlinks=False)
            # A file with a second name may be any file of the host.
            if stat.S_ISDIR(info.st_mode) or info.st_nlink == 1:
                os.chown(name, account.uid, account.gid, dir_fd=folder_fd, follow_symlinks=False)
    os.chown(top, account.uid, account.gid)
