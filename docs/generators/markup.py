"""Formats Markdown."""

import re
from collections.abc import Iterable, Mapping, Sequence


def table(head: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    lines = []
    for row in (head, ["---"] * len(head), *rows):
        cells = (cell.replace("|", "\\|").replace("\n", " ") for cell in row)
        lines.append(f"| {' | '.join(cells)} |")
    return "\n".join(lines)


def bullets(items: Iterable[str]) -> str:
    return "\n".join(f"- {item}" for item in items)


def code_list(names: Iterable[str]) -> str:
    return ", ".join(f"`{name}`" for name in names)


def anchor(heading: str) -> str:
    """Returns a heading's link target, as GitHub and the site generate it."""
    return "#" + re.sub(r"[^\w -]", "", heading).lower().replace(" ", "-")


def definitions(title: str, descriptions: Mapping[str, str]) -> str:
    """Returns a table of names and their descriptions. Names with the same description share a row."""
    return table((title, "description"), _grouped(descriptions))


def definition_list(descriptions: Mapping[str, str]) -> str:
    """Returns a bullet list of names and their descriptions. Names with the same description share an item."""
    return bullets(f"{names}: {text}" for names, text in _grouped(descriptions))


def _grouped(descriptions: Mapping[str, str]) -> list[tuple[str, str]]:
    names: dict[str, list[str]] = {}
    for name, description in descriptions.items():
        names.setdefault(description, []).append(name)
    return [(code_list(group), text) for text, group in names.items()]


def with_default(description: str, default: str) -> str:
    return f"{description} Default: `{default}`." if default else description
