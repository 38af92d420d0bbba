"""The demo's hints and notices."""

from pathlib import Path

import pytest

from agent.system.home import Home
from agent.views.registry import VIEWS
from tui.console.guide import Notice
from tui.console.keymap import Keymap
from tui.console.widgets.guide_bar import guide_lines
from tui.demo.faults import Faults
from tui.demo.network_cuts import CutFilter
from tui.demo.tour import LAST_HINT, NOTICE_S, STEPS, Tour


@pytest.fixture
def faults(tmp_path: Path) -> Faults:
    home = Home.open(tmp_path)
    return Faults(home, CutFilter(home, "ops"))


def test_real_console_has_neither_the_fault_actions_nor_their_keys(faults: Faults) -> None:
    keymap = Keymap()
    for action in (offered.action for offered in faults.actions()):
        assert action.id not in {each.id for each in keymap.actions}
        assert not any(keymap.find(action.keys[0], view) for view in action.views or VIEWS)


def test_hints_come_in_order_name_real_keys_and_fit_80_columns(faults: Faults) -> None:
    tour = Tour("0123456789ab", 10, STEPS, faults)
    keymap = Keymap()
    for offered in tour.actions():
        keymap.bind(offered.action)
    for step in (*STEPS, None):
        assert tour.state().hint.text == (step or LAST_HINT).text
        lines = guide_lines(tour.state(), lambda action: keymap.by_id(action).keys[0], 80)
        text = "".join(text for line in lines for text, _ in line)
        assert "fresh" in text and "sample data" in text and "…" not in text
        if step is not None:
            tour.record(step.achievement)


def test_notice_stays_until_dismissed_or_expired(faults: Faults) -> None:
    now = 0.0
    tour = Tour("0123456789ab", 10, STEPS, faults, lambda: now)
    notice = Notice("phone", "check failed", "")
    tour.add_notice(notice)
    assert tour.state().notice == notice
    assert tour.dismiss()
    assert not tour.dismiss()
    tour.add_notice(notice)
    now = NOTICE_S
    assert tour.state().notice is None
