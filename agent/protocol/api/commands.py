"""RPC methods that run commands on a host and copy files to a host."""

from typing import TypedDict

from agent.protocol.api.operations import SignedRequest, TargetRequest
from agent.protocol.self_test_result import SelfTestResult
from discovery.rpc import Empty, Method, StreamMethod


class CopiedFile(TypedDict, total=False):
    """A manifest entry that a host has written, or has compared with its own file."""

    name: str
    path: str
    created: bool
    open_to_all: bool
    link_to: str | None
    link_kept: bool
    """True if the symlink at `path` is followed instead of replaced."""
    # Only a comparison has the remaining keys.
    is_same: bool
    """True if the host already has this content."""
    old: bytes | None
    """The host's content if it differs, or None if it is too large."""
    old_mode: int | None
    new_mode: int
    """The mode of a file that replaces a link."""
    old_owner: str | None


class ExecItem(TypedDict, total=False):
    """One message in the response stream of the RPC methods `run`, `copy` and `confirm_change`.

    An empty message is a keepalive.
    """

    begun: bool
    token: str
    """Sent with `begun`. The client needs the token to resume the stream with `run_resume`."""
    out: bytes
    err: bytes
    at: int
    """The output position after this item, from which the stream can be resumed."""
    done: int
    """Bytes of a copy that have arrived."""
    files: list[CopiedFile]
    """Further entries that a copy has written or compared."""
    result: str | None
    """The op's result. This key and the following ones appear only in the last item."""
    reason: str | None
    code: str | None
    took_ms: int | float
    status: int | None
    confirmed: list[str]
    output: str
    """The end of the output of a copy's `--then` command."""
    rolled_back: bool


class RunResumeRequest(TargetRequest):
    op_id: str
    token: str
    at: int
    """Position up to which the client has read the output."""


class ConnectBackRequest(TypedDict):
    ssh_port: int
    """Port of the caller's sshd."""
    again: bool
    """False for the connection test before a change, and True for the test after it."""


class ConnectBackResponse(TypedDict):
    open: list[tuple[str, str, int]]
    """Service, host and port of each address that accepted a connection."""


RUN = StreamMethod("run", SignedRequest, ExecItem)
"""Runs a command, and yields `begun`, the output, and the result."""
RUN_RESUME = StreamMethod("run_resume", RunResumeRequest, ExecItem)
"""Continues the stream of `run` for a client that lost its connection."""
COPY = StreamMethod("copy", SignedRequest, ExecItem)
"""Writes or compares the files that the client offers, and yields `begun`, the progress, each file, and the result."""
CONFIRM_CHANGE = StreamMethod("confirm_change", SignedRequest, ExecItem)
"""Confirms changes that would otherwise be rolled back, and yields `begun` and the result."""
CONNECT_BACK = Method("connect_back", ConnectBackRequest, ConnectBackResponse)
"""Opens new connections to the calling member, to detect a lockout."""
SELF_TEST = Method("self_test", Empty, SelfTestResult)
"""Runs a fixed, harmless program in the same way as `run`."""
