"""The console's start beside that of the previous release, which is taken from the Git history. Both use the same agents."""

import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from statistics import median

from bench.console import SIZES, first_paint
from bench.figures import Figure
from bench.fleet import Hangar
from tests.stored.releases import LATEST_RELEASE, code_of

CHECKOUT = Path(__file__).parents[1]
STAGES = ("first lines", "first full screen", "first screen with hosts")


def measure(hangar: Hangar) -> Iterator[Figure]:
    fleet = hangar.empty()
    agent, *_ = fleet.boot(3)

    def start(source: Path, size: tuple[int, int]) -> list[float]:
        code = f"import sys; sys.path.insert(0, {str(source)!r}); from tui.cli import main; sys.exit(main())"
        first, full, hosts = first_paint(
            fleet, ["--via", agent.name], *size, " alive ", [sys.executable, "-c", code]
        )
        if hosts is None:
            raise RuntimeError(f"the console in {source} showed no hosts")
        return [1000 * first, 1000 * full, 1000 * hosts]

    with tempfile.TemporaryDirectory(prefix="qd-bench-") as folder:
        baseline = code_of(LATEST_RELEASE, Path(folder))
        for source in (baseline, CHECKOUT):
            start(source, SIZES[-1])  # compiles the bytecode
        for size in SIZES:
            baseline_runs = []
            current_runs = []
            # Alternating spreads the machine's load evenly over both versions.
            for _ in range(hangar.runs(11, 3)):
                baseline_runs.append(start(baseline, size))
                current_runs.append(start(CHECKOUT, size))
            for index, stage in enumerate(STAGES):
                label = f"console at {size[0]}×{size[1]}: {stage}"
                baseline_ms = [run[index] for run in baseline_runs]
                yield Figure(f"{label}, {LATEST_RELEASE}", "ms", baseline_ms)
                yield Figure(label, "ms", [run[index] for run in current_runs], median(baseline_ms))
