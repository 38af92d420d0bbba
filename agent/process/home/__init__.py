"""Home of one user on this host: its folders, keys and running nodes."""

from agent.process.home.home import (
    Boot,
    Home,
    RunEntry,
    make_identity,
    make_secret,
    read_identity,
    read_private,
    read_secret,
    still_runs,
    write_edited,
    write_private,
)

__all__ = [
    "Boot",
    "Home",
    "RunEntry",
    "make_identity",
    "make_secret",
    "read_identity",
    "read_private",
    "read_secret",
    "still_runs",
    "write_edited",
    "write_private",
]
