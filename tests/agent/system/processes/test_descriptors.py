"""Waiting for descriptors works in a process with many open files."""

import fcntl
import os
import resource
from collections.abc import Iterator
from pathlib import Path

import pytest

import agent
from agent.system.processes.descriptors import wait_readable

FD_SETSIZE = 1024


@pytest.fixture
def many_files_allowed() -> Iterator[None]:
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if hard <= FD_SETSIZE:
        pytest.skip("the limit on open files is too low")
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    yield
    resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))


def test_high_descriptor_reports_data_and_end_of_file(many_files_allowed: None) -> None:
    low_fd, write_fd = os.pipe()
    high_fd = fcntl.fcntl(low_fd, fcntl.F_DUPFD_CLOEXEC, FD_SETSIZE)
    os.close(low_fd)
    with os.fdopen(high_fd, "rb", buffering=0) as reader:
        with os.fdopen(write_fd, "wb", buffering=0) as writer:
            assert wait_readable([high_fd], 0.001) == []
            writer.write(b"x")
            assert wait_readable([high_fd]) == [high_fd]
            assert reader.read(1) == b"x"
        assert wait_readable([high_fd], 5) == [high_fd]


def test_agent_never_calls_select() -> None:
    sources = Path(agent.__file__).parent.rglob("*.py")
    assert [path for path in sources if b"select.select(" in path.read_bytes()] == []
