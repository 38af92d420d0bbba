"""Compares the manual with the source of the host tests that follow it. Those tests need root and take minutes."""

import ast

import pytest

from tests.manual import (
    MANUAL,
    ROOT,
    TEXTS,
    TUTORIAL,
    block_with,
    example_lines,
    printed_lines,
    setup_example,
)


def arguments(file: str, *functions: str) -> list[str]:
    """Returns the first string literal of each call to one of these functions in a host test, in source order."""
    tree = ast.parse((ROOT / "tests/hosts" / file).read_text(encoding="utf-8"))
    calls = [node for node in ast.walk(tree) if isinstance(node, ast.Call)]
    found = []
    for call in sorted(calls, key=lambda call: call.lineno):
        if ast.unparse(call.func) in functions:
            literals = [argument.value for argument in call.args if isinstance(argument, ast.Constant)]
            found.extend(literals[:1])
    assert found, f"{file} calls none of {functions}"
    return found


TYPED = set(arguments("test_journey.py", "user.types", "user.opens"))


def test_manual_has_each_command_that_the_journey_types() -> None:
    assert TYPED - printed_lines(MANUAL) == set()


@pytest.mark.parametrize("phrase", sorted(set(arguments("test_journey.py", "block_with"))))
def test_manual_has_each_block_that_the_journey_uses(phrase: str) -> None:
    assert phrase in block_with(phrase)


@pytest.mark.parametrize("start", sorted(set(arguments("test_by_hand.py", "run_example", "setup_example"))))
def test_manual_has_each_step_of_the_manual_setup(start: str) -> None:
    assert setup_example(start).startswith(start)


def test_journey_types_each_command_of_the_readme() -> None:
    commands = {line for line in example_lines(TEXTS[ROOT / "README.md"]) if line.startswith("qd ")}
    assert {line for line in commands if not any(typed.startswith(line) for typed in TYPED)} == set()


def test_host_test_types_the_commands_of_the_tutorial_in_order() -> None:
    assert arguments("test_tutorial.py", "user.types", "user.opens") == example_lines(TUTORIAL)
