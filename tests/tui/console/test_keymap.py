"""The user's own keys, and their conflicts."""

import pytest

from discovery.errors import LocalError
from tui.console.keymap import Keymap


@pytest.mark.parametrize(
    "remap", [{"quit": "d"}, {"help": "d"}, {"patch": "d"}, {"patch": "f2", "reboot": "f2"}]
)
def test_key_used_twice_in_one_view_is_refused(remap):
    with pytest.raises(LocalError, match="bound to both"):
        Keymap(remap=remap)


def test_action_takes_several_keys_or_none():
    keymap = Keymap(remap={"wrap": ["d", "f2"], "help": []})
    assert keymap.find("d", "logs").id == keymap.find("f2", "logs").id == "wrap"
    assert keymap.find("d", "fleet").id == "op_drain"
    assert "help" not in [action.id for action in keymap.hints("fleet")]
