"""The unprivileged part of the image's entry point: joins the mesh if needed, and becomes the agent."""

import hashlib
import logging
import os
import subprocess
import sys
from collections.abc import Sequence

from agent.mesh.admission.invitation_token import decode_token
from agent.system.home import Home, write_private
from agent.system.home.other_agents import option_value, other_agents
from agent.system.platform.os_info import host_name
from discovery.error_log import log_and_ignore
from discovery.errors import LocalError, QuarterdeckError
from discovery.identity import check_node_name
from tui.deploy.plan.node_names import node_name
from tui.exit_codes import Fail, error_line, status_of
from tui.ops.scope import print_notice

logger = logging.getLogger(__name__)

INVITATION = "QD_INVITATION"
QD = (sys.executable, "-P", "-m", "tui.cli")
AGENT = (sys.executable, "-P", "-m", "agent.cli")


def ensure_joined(home: Home, invitation: str) -> str:
    """Redeems the invitation unless it was used before, and returns the name of the mesh.

    Raises QuarterdeckError only if the host has never joined: a bad invitation must not stop a member's monitoring.
    """
    if not home.meshes():
        if not invitation:
            raise LocalError(
                f"container: has not joined a mesh; set {INVITATION} to a token from `qd invite`"
            )
        _redeem(home, invitation)
    elif invitation:
        try:
            _redeem(home, invitation)
        except QuarterdeckError as error:
            print_notice(f"ignoring {INVITATION}, and starting with the stored keys: {error}")
    return home.meshes()[0]


def _redeem(home: Home, invitation: str) -> None:
    token = decode_token(invitation)
    used_marker = home.config / "used_invitations" / hashlib.sha256(token.secret).hexdigest()
    meshes = home.meshes()
    if meshes and used_marker.exists():
        return
    if meshes and token.mesh not in meshes:
        raise LocalError(
            f"token: is for mesh {token.mesh}, but this host is in {meshes[0]}; use an empty volume to change the mesh"
        )

    # All users of the host can read a command line, so the token goes through stdin.
    joined = subprocess.run([*QD, "join", "-"], input=invitation, capture_output=True, text=True)
    if joined.returncode != 0:
        last_line = joined.stderr.strip().rpartition("\n")[2]
        raise Fail(joined.returncode, last_line.removeprefix("qd: "))
    sys.stderr.write(joined.stderr)
    print_notice(f"joined mesh {token.mesh}")
    try:
        write_private(used_marker, b"")
    except OSError as error:
        print_notice(f"volume: {error.strerror}; the next start will try {INVITATION} again")


def choose_name(home: Home, requested: str | None) -> str:
    """Returns the node's name, which is fixed at the first start because renaming would give the node a new identity."""
    name_file = home.config / "node_name"
    try:
        if not name_file.exists():
            name = check_node_name(requested) if requested else node_name(host_name(), taken=())
            write_private(name_file, f"{name}\n".encode())
        name = name_file.read_text(encoding="utf-8", errors="replace").strip()
    except OSError as error:
        raise LocalError(f"volume: {error.strerror}; it needs a writable disk with free space") from error
    if requested and requested != name:
        print_notice(f"this node keeps its name {name}; use an empty volume to join as {requested}")
    return name


def _use_private_tmp(home: Home) -> None:
    """Points TMPDIR at the volume, because the host's /tmp may be read-only here, and apt needs a writable one."""
    folder = home.run / "tmp"
    with log_and_ignore(logger, "creating the temporary folder", OSError):
        folder.mkdir(parents=True, exist_ok=True)
        os.environ["TMPDIR"] = str(folder)


def _agent_command(home: Home, invitation: str, options: Sequence[str]) -> list[str]:
    # Only before the first join: later, any user of the host could block a restart by running an agent.
    others = [] if home.meshes() else other_agents(home)
    if others:
        raise LocalError(
            f"container: this host already has an agent, process {others[0].pid}; stop that agent first"
        )
    mesh = ensure_joined(home, invitation)
    name = choose_name(home, option_value(options, "name") or os.environ.get("QD_NAME"))
    return [*AGENT, "--read-only", *options, "--mesh", mesh, "--name", name]


def main(arguments: Sequence[str]) -> int:
    """Replaces this process with the agent or a `qd` command. Returns an exit status only after an error."""
    os.umask(0o077)
    invitation = os.environ.pop(INVITATION, "").strip()
    home = Home.open()
    _use_private_tmp(home)
    if list(arguments[:1]) == ["qd"]:
        os.execv(sys.executable, [*QD, *arguments[1:]])
    try:
        command = _agent_command(home, invitation, arguments)
    except QuarterdeckError as error:
        status = status_of(error)
        print(error_line(str(error), status, None), file=sys.stderr)
        return status
    os.execv(sys.executable, command)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
