"""Tests of `--mesh` in suggested commands."""

import pytest

from agent.text.suggested_commands import with_mesh_option


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("run `qd secrets set db` or `qd doctor`", "run `qd secrets set db --mesh shop` or `qd doctor`"),
        ("`qd specs show 01K >fleet.toml`", "`qd specs show 01K --mesh shop >fleet.toml`"),
        ("`qd apply --show --via web-1`", "`qd apply --show --via web-1`"),
        ("`qd rotate-key --mesh lab`", "`qd rotate-key --mesh lab`"),
    ],
)
def test_only_commands_that_depend_on_an_unnamed_mesh_get_the_option(text, expected):
    assert with_mesh_option(text, "shop") == expected
