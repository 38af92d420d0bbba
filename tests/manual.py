"""Finds pages and examples of the manual by their content, so that tests don't depend on where a section is."""

import re
from pathlib import Path
from textwrap import dedent

ROOT = Path(__file__).parents[1]
DOCS = ROOT / "docs"
TEXTS = {page: page.read_text(encoding="utf-8") for page in (ROOT / "README.md", *sorted(DOCS.rglob("*.md")))}
README = TEXTS[ROOT / "README.md"]
TUTORIAL = TEXTS[DOCS / "guides/tutorial.md"]
MANUAL = "\n".join(TEXTS.values())


def page_with(phrase: str) -> str:
    """Returns the text of the only page that contains this phrase."""
    pages = [page for page, text in TEXTS.items() if phrase in text]
    assert len(pages) == 1, f"exactly one page must contain {phrase!r}, found {pages}"
    return TEXTS[pages[0]]


def examples(start: str, text: str = MANUAL) -> list[str]:
    """Returns the indented examples, each from a line that begins with `start` to the end of its block."""
    blocks = re.findall(rf"^    {re.escape(start)}.*\n(?:(?:    .*)?\n)*", text, re.MULTILINE)
    assert blocks, f"no example starts with {start!r}"
    return [dedent(block).strip() + "\n" for block in blocks]


def example(start: str, text: str = MANUAL) -> str:
    """Returns the first of `examples`."""
    return examples(start, text)[0]


def block_with(phrase: str) -> str:
    """Returns the only indented paragraph that contains this phrase."""
    blocks = {
        block.rstrip() for block in MANUAL.split("\n\n") if block.startswith("    ") and phrase in block
    }
    assert len(blocks) == 1, f"exactly one example must contain {phrase!r}, found {blocks}"
    return dedent(blocks.pop()) + "\n"


def setup_example(start: str) -> str:
    """Returns an example from the page about manual setup."""
    return example(start, page_with("PACKAGE_URL"))


def without_output(text: str) -> str:
    """Replaces each fenced command and its output with the indented command, and removes other output."""
    text = re.sub(r"```console\n\$ ([^\n]*)\n.*?```", r"    \1", text, flags=re.DOTALL)
    return re.sub(r"```text\n.*?```", "", text, flags=re.DOTALL)


def example_lines(text: str) -> list[str]:
    """Returns the lines of the examples, without their comments and output."""
    lines = re.findall(r"^    (\S.*)", without_output(text), re.MULTILINE)
    return [re.split(r"\s+# ", line)[0] for line in lines]


def printed_lines(text: str) -> set[str]:
    """Returns the lines of the examples, and everything between backticks."""
    return {*example_lines(text), *re.findall(r"`([^`\n]+)`", text)}
