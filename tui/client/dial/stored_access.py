"""Locates this machine's copy of a mesh's access set, and compares it with an agent's without loading the records."""

import enum

import msgspec
from msgspec.structs import replace

from agent.protocol.access_summary import AccessSummary
from agent.protocol.api.nodes import Hello
from agent.system.home import Home
from discovery.errors import Refused


class Origin(enum.Enum):
    """The source of an agent's address and key, which determines how the agent is verified."""

    STORED = enum.auto()
    """This machine's known hosts, pinned keys or running agents. Other known hosts can overrule it."""
    NAMED = enum.auto()
    """The user's explicit choice, which only a stored removal overrules."""
    REPORTED = enum.auto()
    """The directory or mDNS. The agent needs an admission, or a known host that lists it."""


class NodeRemoved(Refused):
    def __init__(self, name: str, mesh: str) -> None:
        fix = "use another host, or admit this one again with `qd deploy` or an invitation"
        super().__init__("unverified", f"{name}: was removed from mesh {mesh}; {fix}")


def access_home(home: Home, mesh: str) -> Home:
    """Returns the `Home` whose configuration folder stores a mesh's access records and founding operators.

    A mesh that this machine hasn't joined uses a separate folder, so that `qd init` and `qd join` never adopt data that came
    from a remote agent.
    """
    if home.mesh_genesis_file(mesh).exists():
        return home
    return replace(home, config=home.config / "visited")


def stored_summary(home: Home, mesh: str) -> AccessSummary:
    """Summarises the access records that this machine stores for a mesh. A missing or damaged file counts as empty."""
    try:
        content = access_home(home, mesh).mesh_access_file(mesh).read_bytes()
        return msgspec.json.decode(content, type=AccessSummary)
    except OSError, msgspec.MsgspecError, ValueError:
        return AccessSummary()


def needs_exchange(home: Home, hello: Hello, node: str) -> bool:
    """Returns True if the agent's access records differ from this machine's, or if its node was removed from the mesh."""
    summary = stored_summary(home, hello["mesh"])
    return hello.get("access", summary.digest) != summary.digest or node in summary.removed
