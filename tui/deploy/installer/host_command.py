"""Installs the `qd` command on a host's PATH, and the Unix group whose members may view the fleet from that host.

This module is sent to the host with `on_host`, so it uses the standard library only.
"""

import contextlib
import grp
import os
import re
import shlex
import shutil
from pathlib import Path

from tui.deploy.installer.agent_service import run_command, write_atomically

NAME = "qd"
GROUP = "quarterdeck"
SOCKETS = Path("/run/quarterdeck")
SYSTEM_PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin:/snap/bin"
MADE_GROUP = "made-group"
"""Marker file in the code folder: `qd deploy` created the Unix group, so `qd undeploy` may delete the group."""
HEARTBEATS = Path("/var/spool/quarterdeck")
CRON_FOLDER = Path("/usr/bin")
"""Folder in which cron jobs find `qd`. Cron's PATH for user crontabs is only /usr/bin:/bin."""
SYSTEM_JOBS = (
    "etc/crontab",
    "etc/cron.*/*",
    "var/spool/cron/*",
    "var/spool/cron/*/*",
    "etc/systemd/system/*.service",
)
USER_JOBS = (".config/systemd/user/*.service",)
LAUNCHER_HEAD = "#!/bin/sh\n# Written by qd deploy. Runs the job of `qd heartbeat` also if Quarterdeck is damaged or gone.\n"
_LAUNCHER = """\
if [ "$1" = heartbeat ] && ! {qd} heartbeat --help </dev/null >/dev/null 2>&1; then
    echo "qd: heartbeat $2: not reported, as Quarterdeck is damaged or gone; run qd deploy for this host" >&2
    next=name
    while shift && [ $# -gt 0 ]; do
        case $1 in
            --) shift; break ;;
            --home|--mesh|--via) [ $# -eq 1 ] || shift ;;
            --home=*|--mesh=*|--via=*) ;;
            -*) next=dashes ;;
            *) case $next in name) next=job ;; job) break ;; esac ;;
        esac
    done
    [ $# -gt 0 ] || exit 1
    exec "$@"
fi
exec {qd} "$@"
"""


def link_command(code: Path, folder: Path) -> None:
    """Creates a `qd` symlink in `folder`, unless another `qd` is already on the PATH."""
    link = folder / NAME
    is_own_dangling_link = link.is_symlink() and not link.exists() and code in link.readlink().parents
    if is_own_dangling_link:
        link.unlink()
    if _is_launcher(link):  # left by `qd undeploy` for scheduled jobs
        link.unlink()
    found = shutil.which(NAME, path=f"{folder}:{os.environ.get('PATH', '')}:{SYSTEM_PATH}")
    if not link.is_symlink() and (found is None or _is_launcher(Path(found))):
        folder.mkdir(parents=True, exist_ok=True)
        link.symlink_to(code / "current" / "bin" / NAME)


def unlink_command(code: Path, folder: Path) -> None:
    """Removes `qd` from `folder` if it is a symlink into `code`, or a wrapper script written by `qd deploy`."""
    link = folder / NAME
    if (link.is_symlink() and code in link.readlink().parents) or _is_launcher(link):
        link.unlink()


def write_launcher(code: Path, folder: Path) -> None:
    """Writes a `qd` wrapper script for scheduled jobs, unless `folder` has another program of that name.

    The wrapper runs the job of `qd heartbeat` even if Quarterdeck is damaged or uninstalled.
    """
    path = folder / NAME
    if not os.path.lexists(path) or _is_launcher(path):
        write_atomically(
            path, LAUNCHER_HEAD + _LAUNCHER.format(qd=shlex.quote(str(code / "current" / "bin" / NAME)))
        )
        path.chmod(0o755)


def _is_launcher(path: Path) -> bool:
    with contextlib.suppress(OSError), path.open("rb") as file:
        return not path.is_symlink() and file.read(len(LAUNCHER_HEAD)) == LAUNCHER_HEAD.encode()
    return False


def jobs_with_heartbeat(root: Path, user: bool) -> list[str]:
    """Returns the crontabs and units that call `qd heartbeat`. `root` is `/`, or the home folder if `user` is set."""
    texts = {"your crontab": run_command(["crontab", "-l"]).stdout} if user else {}
    patterns = USER_JOBS if user else SYSTEM_JOBS
    paths = (path for pattern in patterns for path in root.glob(pattern))
    for path in paths:
        with contextlib.suppress(OSError):
            if path.is_file():
                texts[str(path)] = path.read_text(encoding="utf-8", errors="replace")
    return sorted(name for name, text in texts.items() if re.search(r"(?m)^[^#\n]*\bqd\s+heartbeat\b", text))


def make_group(code: Path) -> None:
    """Creates the Unix group `quarterdeck` unless it exists."""
    try:
        grp.getgrnam(GROUP)
    except KeyError:
        for argv in (["groupadd", "--system"], ["addgroup", "-S"]):  # BusyBox has only the second
            if run_command([*argv, GROUP]).returncode == 0:
                (code / MADE_GROUP).touch()
                return


def remove_group(code: Path) -> None:
    """Deletes the Unix group `quarterdeck` if `qd deploy` created it, and the socket and heartbeat folders."""
    if (code / MADE_GROUP).exists() and run_command(["groupdel", GROUP]).returncode:
        run_command(["delgroup", GROUP])
    remove_shared_folders()


def remove_shared_folders() -> None:
    """Deletes the socket and heartbeat folders through which the host's users reach the agent. Doesn't follow links."""
    for folder in (SOCKETS, HEARTBEATS):
        shutil.rmtree(folder, ignore_errors=True)
