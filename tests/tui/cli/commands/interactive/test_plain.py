"""Tests of `qd --plain`: long answers come in parts, and commands print nothing that only eyes can read."""

import contextlib
import io
from typing import TextIO, cast

import click

from agent.views.filters.locator import Locator
from agent.views.registry import VIEWS
from tests.tui.console.fake_lists import daemons
from tests.tui.console.fake_nodes import event
from tui.cli.commands.interactive.plain import PAGE_ROWS, RowPager, SpokenOutput
from tui.cli.text_table import SPOKEN, table


def test_newest_events_come_first_and_the_rest_where_it_is_wanted() -> None:
    events = [event("daemon.started", "web-1", at, daemon=f"job-{at}") for at in range(PAGE_ROWS + 2)]
    rows = RowPager()
    printed = rows.begin(VIEWS["events"], events, Locator("events"), "").splitlines()
    assert f"job-{PAGE_ROWS + 1} started" in printed[0] and printed[-1] == "2 more; type more to hear them"
    assert "job-0 started" in rows.more().splitlines()[-1]
    assert rows.more() == "no more output"


def test_services_are_told_with_their_reasons() -> None:
    printed = RowPager().begin(VIEWS["daemons"], daemons(), Locator("daemons"), "").splitlines()
    assert printed[0].startswith("crasher: crash looping, exit status 1")


def test_output_of_a_command_is_complete_without_signs() -> None:
    stream = io.TextIOWrapper(io.BytesIO(), encoding="utf-8")
    spoken = cast(TextIO, SpokenOutput(stream))
    with contextlib.redirect_stdout(spoken):
        click.echo("● web  alive")
        click.echo("continue? ", nl=False)
    stream.seek(0)
    assert stream.read() == "web alive\ncontinue? "


def test_table_of_a_command_is_said_row_by_row() -> None:
    token = SPOKEN.set(True)
    try:
        printed = table(["CPU>", "NODE", "STATE"], [["9%", "web-1", "● alive"], ["–", "web-2", "✕ dead"]])
    finally:
        SPOKEN.reset(token)
    assert printed.splitlines() == ["", "cpu 9%: alive, node web-1", "–: dead, node web-2"]
