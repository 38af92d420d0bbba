"""Traffic from files as the kernel writes them."""

from itertools import count
from pathlib import Path
from types import SimpleNamespace

import pytest

from agent.host import traffic
from agent.host.traffic import Traffic, uplinks


@pytest.fixture
def kernel(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The folder with /sys and the two files. Each reading is a second after the last."""
    for name, value in {
        "SYS": tmp_path,
        "INTERFACES": f"{tmp_path}/dev",
        "DRIVES": f"{tmp_path}/stats",
    }.items():
        monkeypatch.setattr(traffic, name, value)
    monkeypatch.setattr(traffic, "time", SimpleNamespace(monotonic=count().__next__))
    return tmp_path


def make(top: Path, *folders: str) -> None:
    for folder in folders:
        (top / folder).mkdir(parents=True)


def test_host_counts_its_cards_and_nothing_that_passes_their_traffic_on(kernel: Path) -> None:
    make(
        kernel / "class/net",
        "eno1/device",
        "eno2/device",
        "enP1/device",
        "enP1/master/device",
        "bond0/lower_eno1",
    )
    make(kernel / "class/net", "lan1/device", "lan1/lower_eno2")
    assert uplinks(["lo", "eno1", "eno2", "enP1", "lan1", "bond0", "vmbr0", "veth1", "wg0"]) == {
        "eno1",
        "eno2",
    }


def test_container_counts_its_own_interface(kernel: Path) -> None:
    make(kernel / "class/net", "lan/bridge", "eth0.5/lower_eth0")
    assert uplinks(["lo", "host0", "docker0", "veth1", "lan", "mine", "eth0.5", "wg0"]) == {"host0"}
    assert uplinks(["lo", "uplink", "lan", "veth1"]) == {"uplink"}


def test_rates_leave_out_counters_that_are_new_or_began_again(kernel: Path) -> None:
    make(kernel / "class/net", "eth0/device", "eth1/device")
    counters = Traffic()

    def rates(**interfaces: int) -> object:
        lines = (f"{name:>6}:{n} 1 0 0 0 0 0 0 {2 * n} 1 0 0 0 0 0 0\n" for name, n in interfaces.items())
        (kernel / "dev").write_text("Inter-|\n face |\n" + "".join(lines))
        return counters.network()

    assert rates(eth0=1000) == (None, None)
    assert rates(eth0=1500, eth1=10**9, **{f"veth{n}": 10**9 for n in range(200)}) == (500, 1000)
    assert rates(eth0=7, eth1=10**9 + 30) == (30, 60)
    (kernel / "dev").write_text("\n\n eth0: x\n")
    assert counters.network() == (None, None)


def test_drives_count_without_their_partitions_and_arrays(kernel: Path) -> None:
    make(kernel / "block", "sda/device", "nvme0n1/device", "nvme0c0n1/device", "md0", "dm-0", "loop0")
    counters, names = Traffic(), ("sda", "sda1", "nvme0n1", "nvme0c0n1", "md0", "dm-0", "loop0")
    for n in (0, 10):
        (kernel / "stats").write_text(
            "".join(f"   8   0 {name} 1 0 {n} 0 1 0 {3 * n} 0 0 0 0\n" for name in names)
        )
        found = counters.drives()
    assert found == (2 * 10 * 512, 2 * 30 * 512)
