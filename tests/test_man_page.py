"""Tests the generated man page."""

import re
import runpy
from pathlib import Path

import pytest

from tui.cli.program import COMMANDS


@pytest.fixture
def page(capsys: pytest.CaptureFixture[str]) -> str:
    runpy.run_path(str(Path(__file__).parents[1] / "docs" / "man_page.py"), run_name="__main__")
    return capsys.readouterr().out


def test_man_page_has_every_command_and_the_common_options_once(page: str) -> None:
    text = page.replace(r"\-", "-")
    assert set(re.findall(r'^\.SS "qd ([\w-]+)', text, re.MULTILINE)) == set(COMMANDS)
    assert '.SS "qd contacts add ' in text
    assert r"\fB--no-test\fR" in text
    assert text.count(r"\fB--operator-key") == 1


def test_man_page_escapes_help_texts(page: str) -> None:
    assert page.isascii()
    assert "\b" not in page
    assert r"  qd view \(aqfleet state:degraded cpu>80 sort:\-cpu\(aq" in page.splitlines()
    macros = set(re.findall(r"^[.'](\S*)", page, re.MULTILINE))
    assert macros <= {"TH", "SH", "SS", "TP", "PP", "B", "nf", "fi", "nh", "ad"}
