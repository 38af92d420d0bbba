"""Tests of ignoring an error with a debug line. tests/agent/node/test_agent_log.py covers the other levels."""

import logging

import pytest

from discovery.error_log import log_and_ignore

logger = logging.getLogger(__name__)


def test_listed_error_is_ignored_and_logged_without_its_message(caplog):
    caplog.set_level(logging.DEBUG, logger.name)
    with log_and_ignore(logger, "reading the file", ValueError, OSError):
        raise PermissionError("password=hunter2")
    assert caplog.messages == ["reading the file failed: PermissionError"]


def test_other_error_is_raised_and_not_logged(caplog):
    caplog.set_level(logging.DEBUG, logger.name)
    with pytest.raises(KeyError), log_and_ignore(logger, "reading the file", OSError):
        raise KeyError
    assert caplog.messages == []
