"""Processes of a host or container, read from /proc."""

from pathlib import Path

from agent.host.services.process_table import scan_processes

KERNEL_THREAD = 0x00208040
"""Flags of kthreadd on Linux 6.1."""


def add_process(proc: Path, pid: int, parent: int, flags: int) -> None:
    folder = proc / str(pid)
    folder.mkdir()
    numbers = [parent, pid, pid, 0, -1, flags, *[0] * 12, 77]
    (folder / "stat").write_text(f"{pid} (a) b) S {' '.join(map(str, numbers))}\n")
    (folder / "statm").write_text("900 30 20 1 0 5 0\n")
    (folder / "cgroup").write_text("0::/\n")


def test_kernel_threads_are_left_out_and_process_2_of_a_container_is_not(tmp_path: Path) -> None:
    host, container = tmp_path / "host", tmp_path / "container"
    for proc, flags in ((host, KERNEL_THREAD), (container, 0x00400100)):
        proc.mkdir()
        add_process(proc, 1, 0, 0x00400100)
        add_process(proc, 2, 0, flags)
        add_process(proc, 3, 2, flags)
    assert sorted(scan_processes(host)) == [1]
    assert sorted(scan_processes(container)) == [1, 2, 3]
    assert scan_processes(container)[3].start == 77
