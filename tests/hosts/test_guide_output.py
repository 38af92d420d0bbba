"""Compares the output in the guides with that of real hosts. If the output has changed, run `make guide-output`."""

from functools import partial

import pytest

from tests.hosts.guide_output.block import Block
from tests.hosts.guide_output.lab import Lab, guide_lab
from tests.hosts.guide_output.scenario import play
from tests.hosts.operator_machine import Operator
from tests.waiting import eventually

pytestmark = [pytest.mark.soak, pytest.mark.timeout(1800)]


def compare(lab: Lab, block: Block) -> None:
    real = block.stable_text(lab.capture(block))
    shown = block.stable_text(block.read())
    assert shown == real, f"{block.page}.md: {block.title}\nshown: {shown}\nreal:  {real}"


def test_guides_show_the_real_output(operator: Operator) -> None:
    with guide_lab(operator) as lab:
        for block in play(lab):
            print(f"{block.page}.md: {block.title}", flush=True)
            # A busy host can respond too late for one run of a command.
            retry_s = 0 if block.until is None else 45
            eventually(partial(compare, lab, block), retry_s)
