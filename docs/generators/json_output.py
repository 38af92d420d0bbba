"""Generates the sections of json.md."""

from collections.abc import Iterator

from docs.generators.markup import anchor, bullets, code_list, definition_list, definitions
from docs.json_keys import ANSWERS, COMMON, MANY, NESTED, Answer

RULES = (
    "A command prints an array of objects, unless its section says otherwise. "
    "With `--watch` or `--follow`, it prints one object per line.",
    "`qd view fleet` prints the keys of `qd nodes`. [Other views](console-keys.md#columns) have matching commands.",
    "The *responding node* is the agent that `qd` connected to.",
    "Every key is always present. A value is null if it is unknown or doesn't apply. Older agents may leave newer "
    "keys null.",
    'A value marked "requires `operate`" is null for lower roles.',
    "Keys that end in `at_ms`, and those marked as timestamps, are Unix times in milliseconds. "
    "Other keys that end in `_ms` are durations in milliseconds.",
    "Ignore undocumented keys. Later versions may add keys.",
)


def rules() -> Iterator[str]:
    yield bullets(RULES)


def common_keys() -> Iterator[str]:
    yield "These keys appear in the output of several commands."
    yield definitions("key", COMMON)


def answers() -> Iterator[str]:
    for name, answer in ANSWERS.items():
        common = [key for key, text in answer.keys.items() if COMMON.get(key) == text]
        yield f"### {answer.commands}"
        yield " ".join(_introduction(answer, common))
        yield definitions("key", {key: text for key, text in answer.keys.items() if key not in common})
        for parent, keys in NESTED.get(name, {}).items():
            yield f"Keys of {parent}:"
            yield definition_list(keys)


def _introduction(answer: Answer, common: list[str]) -> Iterator[str]:
    if answer.form != MANY:
        yield f"Prints {answer.form}."
    if answer.note:
        yield answer.note
    if answer.like:
        heading = ANSWERS[answer.like].commands
        yield f"Includes the keys of [{heading}]({anchor(heading)})."
    if common:
        yield f"Common keys: {code_list(common)}."
