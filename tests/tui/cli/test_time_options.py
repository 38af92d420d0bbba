"""Tests of --since and --until."""

from tests.tui.cli.run_qd import Qd, one_line


def test_span_that_ends_before_it_begins_is_bad_usage(qd: Qd) -> None:
    assert qd("logs", "web-1", "--since", "5m", "--until", "10m") == 2 and "swap them" in one_line(qd.err)
