"""Prints the table of `make coverage`: branch and line coverage per package, from coverage.py's JSON report on stdin."""

import json
import sys
from collections import Counter, defaultdict
from pathlib import PurePath
from typing import Any

COUNTS = ("covered_branches", "num_branches", "covered_lines", "num_statements")
PACKAGE_DEPTH = 2
"""Deeper packages count towards their parent: `agent/host/disks` towards `agent.host`."""


def format_table(report: dict[str, Any]) -> str:
    packages: defaultdict[str, Counter[str]] = defaultdict(Counter)
    for path, file in report["files"].items():
        package = ".".join(PurePath(path).parent.parts[:PACKAGE_DEPTH])
        packages[package].update({key: file["summary"][key] for key in COUNTS})
    lines = [f"{'PACKAGE':<24}{'BRANCHES':>9}{'COVERED':>9}{'LINES':>9}{'COVERED':>9}"]
    for package, counts in [*sorted(packages.items()), ("total", report["totals"])]:
        branches = _format_share(counts["covered_branches"], counts["num_branches"])
        statements = _format_share(counts["covered_lines"], counts["num_statements"])
        lines.append(f"{package:<24}{branches}{statements}")
    return "\n".join(lines)


def _format_share(covered: int, total: int) -> str:
    share = f"{covered / total:.1%}" if total else "-"
    return f"{total:>9}{share:>9}"


if __name__ == "__main__":
    print(format_table(json.load(sys.stdin)))
