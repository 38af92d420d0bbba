"""Restarts a host's agent under another name, with its key, history and settings.

This module is sent to the host with `on_host`, so it uses only the standard library and `ssh_login.SENT`.
"""

import json
from pathlib import Path

from tui.deploy.installer.agent_service import read_json, write_atomically
from tui.deploy.installer.host_facts import NodeRow, Record
from tui.deploy.installer.host_order import InstallError, respond
from tui.deploy.installer.installation import Installation
from tui.deploy.installer.mode_switch import STATE_CHECKSUMS
from tui.deploy.installer.version_trial import UPGRADE_TIMEOUT_S, VersionTrial, write_json


def rename_node(install: Installation) -> NodeRow:
    """Renames the node as requested, and returns its status. Restores the old name if the agent doesn't start."""
    order = install.order
    old = install.record() or {}
    new: Record = {**old, "name": order["name"], "unit": order["unit"]}
    old_drop_in = install.service.drop_in()
    if old["name"] != new["name"]:  # the order is repeated after a lost connection
        obstacle = install.unfinished_work() or install.other_process()
        if obstacle:
            raise InstallError(obstacle)
        if install.find(f"state/{new['mesh']}/{new['name']}"):
            raise InstallError(f"{_folder(install, new)} belongs to another node; move it away first")
        respond(step=f"restarting the agent as {new['name']}")
        _switch(install, old, new, install.wanted_drop_in())

    row = VersionTrial(install).wait_until_up(UPGRADE_TIMEOUT_S, new)
    if row is None:
        reason = f"the agent didn't start as {new['name']}{install.last_logged_error()}"
        _switch(install, new, old, old_drop_in)
        raise InstallError(f"{reason}; it keeps the name {old['name']}")
    write_json(install.record_file, {**new, "row": row})
    return row


def _folder(install: Installation, record: Record) -> Path:
    return install.home / "state" / record["mesh"] / record["name"]


def _switch(install: Installation, old: Record, new: Record, drop_in: str) -> None:
    """Moves the node's folder and updates its unit. The agent is stopped, as it would create a key if only one changed."""
    install.service.stop()  # also keeps it from starting at boot
    try:
        if install.run_file():
            raise InstallError("the agent didn't stop, so it keeps its name")
        _move(install, old, new)
        old_drop_in = install.service.drop_in()
        try:
            install.install_unit(new["unit"], drop_in)
            write_json(install.record_file, new)
        except OSError:
            _move(install, new, old)
            install.install_unit(old["unit"], old_drop_in)
            raise
    finally:
        VersionTrial(install).restart()

    # Root's checksums of a read-only agent's files are stored by path.
    file = install.root_config / STATE_CHECKSUMS
    if checksums := read_json(file, dict):
        prefixes = f"{_folder(install, old)}/", f"{_folder(install, new)}/"
        write_atomically(
            file, json.dumps({path.replace(*prefixes): value for path, value in checksums.items()})
        )


def _move(install: Installation, old: Record, new: Record) -> None:
    with install.as_owner():
        _folder(install, old).rename(_folder(install, new))
