"""Decides whether `qd deploy` or `qd undeploy` targets a host's system service or the login user's service."""

from collections.abc import Collection
from dataclasses import dataclass

from tui.deploy.ssh.host_scripts import Facts


@dataclass(frozen=True)
class Request:
    """The command-line options that affect the inspection of a host, and the choice of a system or a user service."""

    meshes: Collection[str] = ()
    """Names of the meshes that the command may target. Empty means any mesh."""
    removes: bool = False
    """True for `qd undeploy`."""
    user_service: bool = False
    has_password: bool = False
    """True if sudo's password is in a file, or can be asked for."""
    is_dry_run: bool = False


def has_user_agent(facts: Facts) -> bool:
    """Returns True if an earlier deployment installed a per-user agent for the login user."""
    return facts["installed"]["user"] and not facts["home_of"]


def means_system(facts: Facts, request: Request) -> bool:
    """Returns True if the command targets the system service, and False for the login user's service.

    A host keeps its existing kind of service. If sudo needs a password, the system service is chosen only if it already
    exists, or if the operator can supply the password.
    """
    if facts["root"]:
        return True
    has_passwordless_sudo = facts["sudo"]
    # `sudo_asks` means that sudo prompts for a password.
    if not (has_passwordless_sudo or facts["sudo_asks"]):
        return False
    has_system_agent = facts["installed"]["system"]
    if has_user_agent(facts):
        # If both agents exist, prefer the system service unless that needs a password.
        return has_system_agent and has_passwordless_sudo and not request.user_service
    if request.removes:
        return _removes_system_service(facts)
    if has_system_agent and _system_mesh_matches(facts, request):
        return True
    # A new agent becomes a system service whenever sudo is usable.
    return not request.user_service and (has_passwordless_sudo or request.has_password)


def _removes_system_service(facts: Facts) -> bool:
    """Returns True if removal targets the system service, on a host where the login user has no agent."""
    # An interrupted deployment may have left only an uploaded Python. `home_of` is set if the user's home
    # folder is shared and contains another host's agent.
    has_system_files = facts["installed"]["system"] or bool(facts["pythons"]["system"])
    return has_system_files or (facts["sudo"] and not facts["home_of"])


def _system_mesh_matches(facts: Facts, request: Request) -> bool:
    """Returns True unless the system service is known to belong to a mesh that the command doesn't target."""
    mesh = (facts["deployed"]["system"] or {}).get("mesh")
    return mesh is None or not request.meshes or mesh in request.meshes
