"""Methods that read the logs of daemons and services."""

from typing import NotRequired, TypedDict

from agent.text.masking import Masked
from discovery.rpc import Method, StreamMethod

type Position = int | str
"""The position of a line in its log: its number, starting at 0.

The systemd journal and log files have no line numbers, so positions there are `CURSOR#K`, for line K from CURSOR.
"""


class SentLine(TypedDict):
    """One log line in an RPC response, with its timestamp and with secrets masked."""

    at_ms: int | None
    line: Masked
    number: NotRequired[Position]
    """The line's position, if the request has `from_line`."""
    kept_by: NotRequired[str]
    """The node whose copy supplied the line, if the log's own node is offline."""
    level: NotRequired[str | None]
    """The line's log level. Set only in incident files."""
    file: NotRequired[str]
    """The log file that the line is from."""


class LogMessage(TypedDict, total=False):
    """One message of a log stream: either a single line with the fields of `SentLine`, or several in `lines`."""

    at_ms: int | None
    line: str
    number: Position
    kept_by: str
    level: str | None
    file: str
    lines: list[SentLine]


class LogFilter(TypedDict, total=False):
    """The parameters that select log lines in an RPC request. See `LogQuery` for the meaning of each key."""

    node: str | None
    """Id of the node whose log is read. The default is the connected agent."""
    limit: int
    all: bool
    """Ignore `limit`."""
    follow: bool
    since_ms: int | None
    until_ms: int | None
    text: str
    level: str
    from_line: Position | None
    to_line: Position | None
    oldest: bool
    grouped: bool


class DaemonLogRequest(LogFilter):
    daemon: str


DAEMON_LOG = StreamMethod("daemon_log", DaemonLogRequest, LogMessage)
"""Streams the output of a daemon."""


class ServiceLogRequest(LogFilter):
    name: str


SERVICE_LOG = StreamMethod("service_log", ServiceLogRequest, LogMessage)
"""Streams the log of a unit, a container, a former daemon or a failed command, or a file given by its path."""


class ServiceNamedRequest(TypedDict):
    name: str
    node: NotRequired[str | None]


class ServiceNamedResponse(TypedDict):
    name: str


SERVICE_NAMED = Method("service_named", ServiceNamedRequest, ServiceNamedResponse)
"""Expands the short name of a service to its full name."""


class LogCause(TypedDict):
    line: str


LOG_CAUSE = Method("log_cause", ServiceNamedRequest, LogCause)
"""Returns the one log line that best explains why a container has failed, for a notification."""
NO_GUEST_LOG = "a guest keeps its own logs; an agent inside it can read them"
JOURNAL = "journal"
"""Log name for the journal of all services of a host, unless a service has this name."""


def log_name(node: str, name: str) -> str:
    """Returns the argument of `qd logs` for a log: `NODE/NAME`, or `NODE:PATH` for a file."""
    return f"{node}:{name}" if name.startswith("/") else f"{node}/{name}"
