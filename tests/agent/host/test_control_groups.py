"""Control groups of both versions: limits, what is used of them, and whose share counts in a node's load."""

from collections.abc import Mapping
from pathlib import Path

import pytest

from agent.host import vitals
from agent.host.capacity import capacity
from agent.host.control_groups import container_cpu_clock, cpu_limits, memory_limits
from agent.host.vitals import ProcessorLoad
from tests.virtual_clock import VirtualClock

MIB = 1 << 20


def tree(base: Path, own: str, files: Mapping[str, object]) -> tuple[Path, Path]:
    (base / "own").write_text(own)
    for name, text in files.items():
        path = base / "groups" / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(str(text))
    return base / "groups", base / "own"


def memory_permille(groups: Path, own: Path) -> int | None:
    return vitals._memory_permille(vitals.LimitReader(memory_limits, groups, own))[0]


def test_memory_of_a_container_is_what_it_uses_of_its_limit(tmp_path: Path) -> None:
    files = {"memory.max": 512 * MIB, "memory.current": 500 * MIB}
    assert memory_permille(*tree(tmp_path, "0::/\n", files)) == 977


def test_memory_that_is_cache_is_not_in_use(tmp_path: Path) -> None:
    stat = f"anon 1\nactive_file {200 * MIB}\ninactive_file {100 * MIB}\nslab 9\n"
    files = {"a/memory.max": 400 * MIB, "a/memory.current": 340 * MIB, "a/memory.stat": stat}
    (found,) = memory_limits(*tree(tmp_path, "0::/a\n", files))
    assert (found.maximum, found.used) == (400 * MIB, 40 * MIB)


def test_memory_of_the_fullest_surrounding_group_counts(tmp_path: Path) -> None:
    files = {
        "a/b/memory.max": 100 * MIB,
        "a/b/memory.current": 98 * MIB,
        "a/memory.max": 1000 * MIB,
        "a/memory.current": 990 * MIB,
        "memory.max": "max",
    }
    assert memory_permille(*tree(tmp_path, "0::/a/b\n", files)) == 990


def test_memory_of_a_host_that_is_fuller_than_its_group_counts(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(vitals.host_load, "memory_use", lambda: vitals.host_load.MemoryUse(91.0, None))
    files = {"memory.max": 512 * MIB, "memory.current": 5 * MIB}
    assert memory_permille(*tree(tmp_path, "0::/\n", files)) == 910


def test_version_1_is_read_even_with_the_path_of_the_host(tmp_path: Path) -> None:
    own = "5:cpu,cpuacct:/docker/abc\n4:memory:/docker/abc\n1:name=systemd:/docker/abc\n"
    files = {
        "memory/memory.limit_in_bytes": 256 * MIB,
        "memory/memory.usage_in_bytes": 200 * MIB,
        "memory/memory.stat": f"inactive_file 5\ntotal_inactive_file {72 * MIB}\n",
        "cpu/cpu.cfs_quota_us": 50_000,
        "cpu/cpu.cfs_period_us": 100_000,
        "cpuacct/cpuacct.usage": 3_000_000,
    }
    place = tree(tmp_path, own, files)
    assert [(m.maximum, m.used) for m in memory_limits(*place)] == [(256 * MIB, 128 * MIB)]
    assert [(c.maximum, c.used) for c in cpu_limits(*place)] == [(500, 3_000)]
    assert capacity(*place) == (500, 256)


def test_version_1_without_a_quota_is_no_limit(tmp_path: Path) -> None:
    files = {"cpu/cpu.cfs_quota_us": -1, "cpu/cpu.cfs_period_us": 100_000}
    assert cpu_limits(*tree(tmp_path, "5:cpu:/\n", files)) == []


def test_cpu_of_a_container_is_what_it_uses_of_its_quota(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, clock: VirtualClock
) -> None:
    monkeypatch.setattr(vitals.host_load.ProcessorTimes, "loads", lambda _: [3.0] * 64)
    files = {"cpu.max": "50000 100000", "cpu.stat": "usage_usec 1000000\nuser_usec 7\n"}
    place = tree(tmp_path, "0::/\n", files)
    reading = ProcessorLoad(*place)
    assert reading.permille() == 30, "the first reading has nothing to compare with"
    clock.advance(10)
    (place[0] / "cpu.stat").write_text("usage_usec 5500000\n")
    assert reading.permille() == 900, "4.5 s of the 5 s that half a core gives in 10 s"


def test_cpu_of_the_processors_that_a_node_may_use_counts(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(vitals.os, "sched_getaffinity", lambda _: {1})
    monkeypatch.setattr(vitals.host_load, "PROCESSORS", str(tmp_path / "stat"))
    load = ProcessorLoad(*tree(tmp_path, "0::/\n", {}))
    for busy, total in ((0, 0), (98, 100)):
        used = (busy if number == 1 else 0 for number in range(4))
        lines = (f"cpu{number} {each} 0 0 {total - each} 0 0 0 0 0 0\n" for number, each in enumerate(used))
        (tmp_path / "stat").write_text("cpu all\n" + "".join(lines))
        found = load.permille()
    assert found == 980


@pytest.mark.parametrize(
    ("table", "file", "content"),
    [
        (
            "0::/system.slice/docker-ID.scope/init.scope",
            "system.slice/docker-ID.scope/cpu.stat",
            "usage_usec 7000\n",
        ),
        ("3:cpu,cpuacct:/docker/ID\n0::/docker/ID", "cpuacct/docker/ID/cpuacct.usage", "7000000\n"),
    ],
)
def test_cpu_time_of_a_container_is_that_of_its_outermost_cgroup(tmp_path, table, file, content) -> None:
    (tmp_path / "cgroup").write_text(table)
    assert container_cpu_clock("ID", tmp_path / "cgroup", tmp_path) is None
    (tmp_path / file).parent.mkdir(parents=True)
    (tmp_path / file).write_text(content)
    assert container_cpu_clock("ID", tmp_path / "cgroup", tmp_path)() == 7000
