import asyncio
import re
import signal
from pathlib import Path

import click
import pytest

from tui import prompts


@pytest.mark.parametrize("ask", [prompts.ask_yes, prompts.ask_text])
def test_ctrl_c_ends_a_question_inside_an_event_loop(ask, monkeypatch):
    def interrupt_then_agree(prompt):
        signal.raise_signal(signal.SIGINT)
        return "y"

    async def command():
        ask("continue?")

    monkeypatch.setattr(click.termui, "visible_prompt_func", interrupt_then_agree)
    with pytest.raises(click.Abort):
        asyncio.run(command())


def test_no_other_module_asks_by_itself():
    owner = Path(prompts.__file__)
    asks = re.compile(r"click\.(confirm|prompt)\(")
    assert [path for path in owner.parent.rglob("*.py") if asks.search(path.read_text())] == [owner]
