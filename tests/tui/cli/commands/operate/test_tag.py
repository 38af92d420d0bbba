"""Tests of how `qd tag` and `qd deploy` read tags."""

import pytest

from tests.tui.cli.run_qd import Qd, one_line


@pytest.mark.parametrize("command", [("tag", "web-1", "zone=a"), ("deploy", "web-1", "--tag", "zone=a")])
@pytest.mark.parametrize(
    ("key", "why"), [("zone", "is also being added"), ("rack=3", "specify only the key")]
)
def test_contradictory_or_misspelt_untag_is_bad_usage(
    qd: Qd, command: tuple[str, ...], key: str, why: str
) -> None:
    assert qd(*command, "--untag", key) == 2 and why in one_line(qd.err)
