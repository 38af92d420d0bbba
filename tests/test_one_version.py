"""Tests that only `agent.migrations` and `discovery.versions` know that other versions of Quarterdeck exist."""

import re
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[1]
PACKAGES = ("agent", "discovery", "quarterdeck", "tui")
OWNERS = (ROOT / "agent" / "migrations", ROOT / "discovery" / "versions.py")

RELEASE = re.compile(r"(?<![\d.])0\.[1-8]\.0(?!\.?\d)|(?<![^\W_])0_[1-8](?!\d)")
"""Matches the number of an earlier release, also in a name such as `KEYS_SINCE_0_5`."""
_LEVEL = r"""(\b(record|member|node|peer|fields|hello)\.level\b|[\[(]["']level["'][\])]|\bLEVEL\b)"""
_OPERATOR = r' (<|>|<=|>=|==|!=) (?!")'
"""Matches a comparison, unless it is with a string, as for the level of a log line."""
LEVEL_COMPARISON = re.compile(rf"{_LEVEL}( or 0\))?{_OPERATOR}|{_OPERATOR}\S*{_LEVEL}")


def matching_lines(pattern: re.Pattern[str]) -> list[str]:
    paths = [ROOT / "demo_fleet.py", *(path for name in PACKAGES for path in (ROOT / name).rglob("*.py"))]
    return [
        f"{path.relative_to(ROOT)}:{number}: {line.strip()}"
        for path in paths
        if not any(path.is_relative_to(owner) for owner in OWNERS)
        for number, line in enumerate(path.read_text().splitlines(), 1)
        if ("0" in line or "level" in line.lower()) and pattern.search(line)
    ]


def test_source_names_no_earlier_release() -> None:
    assert matching_lines(RELEASE) == [], (
        "convert old data in agent/migrations, and describe only today's behaviour"
    )


def test_source_compares_no_levels() -> None:
    assert matching_lines(LEVEL_COMPARISON) == [], "call a function of discovery/versions.py"


@pytest.mark.parametrize(
    ("line", "is_found"),
    [
        ("# Versions up to 0.3.0.", True),
        ("KEYS_SINCE_0_5 = ()", True),
        ("if member.record.level < 7:", True),
        ('if (row.get("level") or 0) >= 7:', True),
        ("is_current = level == versions.LEVEL", True),
        ('ANY = "10.1.0.0/16"', False),
        ("TIMEOUT_MS = 10_500", False),
        ('if line.get("level") == "error":', False),
        ("if disk.level > 0.9:", False),
        ('row = {"level": record.level}', False),
    ],
)
def test_patterns_find_versions_and_levels_only(line: str, is_found: bool) -> None:
    assert bool(RELEASE.search(line) or LEVEL_COMPARISON.search(line)) is is_found
