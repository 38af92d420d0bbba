"""Decides whether a command is about a host's system service or about the agent of the user who logs in. Pure."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass

from tui.deploy.host_scripts import Facts


@dataclass(frozen=True)
class Request:
    """The parts of a command line that decide which service is meant."""

    meshes: Collection[str] = ()
    """The meshes that may be meant; none stands for any."""
    removes: bool = False
    user_service: bool = False
    has_password: bool = False
    """True if sudo's password is in a file, or can be asked for."""


def has_user_agent(facts: Facts) -> bool:
    """Returns True if an earlier deployment gave the user an agent on this host."""
    return facts["installed"]["user"] and not facts["home_of"]


def means_system(facts: Facts, request: Request) -> bool:
    """Returns True for the system service. A host keeps the kind that it has, and a password is needed only for a system
    service that exists or that somebody can give the password for."""
    if facts["root"]:
        return True
    if not (facts["sudo"] or facts["sudo_asks"]):
        return False
    installed = facts["installed"]["system"]
    if has_user_agent(facts):
        return installed and facts["sudo"] and not request.user_service
    if request.removes:
        return installed or bool(facts["pythons"]["system"]) or (facts["sudo"] and not facts["home_of"])
    mesh = (facts["deployed"]["system"] or {}).get("mesh")
    if installed and (mesh is None or not request.meshes or mesh in request.meshes):
        return True
    return not request.user_service and (facts["sudo"] or request.has_password)
