"""Tests the choice of the largest processes, on a process table of files."""

import asyncio
from pathlib import Path

from agent.host.services.largest_processes import BY_CPU, BY_MEMORY, LargestProcesses

KERNEL_THREAD = 0x00200000


def write_process(proc: Path, pid: int, pages: int, ticks: int, flags: int = 0) -> None:
    folder = proc / str(pid)
    folder.mkdir(exist_ok=True)
    fields = [
        "S",
        "1",
        "1",
        "1",
        "0",
        "-1",
        str(flags),
        *["0"] * 4,
        str(ticks),
        "0",
        *["0"] * 6,
        "100",
        "0",
        str(pages),
    ]
    (folder / "stat").write_text(f"{pid} (a name) with) {' '.join(fields)} 0 0")
    (folder / "statm").write_text(f"{pages} {pages} 0 0 0 0 0")
    (folder / "cgroup").write_text(f"0::/system.slice/job-{pid}.service\n")


def test_processes_with_much_memory_and_busy_ones_are_chosen(tmp_path: Path) -> None:
    async def rows() -> list[dict[str, object]]:
        return await processes.rows()

    processes = LargestProcesses(tmp_path)
    for pid in range(9_000_001, 9_000_101):
        write_process(tmp_path, pid, pages=pid - 9_000_000, ticks=50)
    write_process(tmp_path, 9_000_200, pages=10**6, ticks=10**6, flags=KERNEL_THREAD)
    (tmp_path / "9000300").mkdir()
    (tmp_path / "self").mkdir()
    largest = [9_000_100 - at for at in range(BY_MEMORY)]
    first = asyncio.run(rows())
    assert [row["pid"] for row in first] == largest and {row["cpu"] for row in first} == {None}
    assert first[0]["service"] == "job-9000100.service"

    for pid in range(9_000_001, 9_000_020):
        write_process(tmp_path, pid, pages=1, ticks=50 + pid % 100 * 10**6)
    busy = [row for row in asyncio.run(rows()) if row["pid"] not in largest]
    assert {row["pid"] for row in busy} == {9_000_019 - at for at in range(BY_CPU)}
    assert all(row["cpu"] == 1 for row in busy)
