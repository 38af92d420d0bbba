"""The figures of this machine, compared with those of `free`, `htop` and node_exporter.

The machine doesn't stand still. So each figure is read before and after the other program's, and may be compared again."""

import contextlib
import os
import pty
import re
import subprocess
import urllib.request
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from agent.host import host_load, traffic
from agent.host.vitals import VitalsSampler
from agent.protocol.host_metrics import metric_fields, metrics_of
from tests.discovery.links.loopback_links import bound
from tests.needs import needs
from tests.waiting import wait_until

Figures = dict[str, float]
MARGINS = {"mem": 0.005, "swap": 0.005, "load": 0.011}


def ours() -> Figures:
    row = metric_fields(metrics_of(VitalsSampler(print, Path("/"))._sample()))
    return {"mem": host_load.memory_use().memory / 100, "swap": row["swap"], "load": row["load"]}


def assert_agrees(theirs: Callable[[], Figures]) -> None:
    def agrees() -> bool:
        before, other, after = ours(), theirs(), ours()
        if Path(host_load.ZFS_CACHE).exists():
            del other["mem"]  # they differ about that cache among themselves
        return all(
            min(before[key], after[key]) - MARGINS[key]
            <= value
            <= max(before[key], after[key]) + MARGINS[key]
            for key, value in other.items()
        )

    wait_until(agrees, "the figures agree")


@needs("free")
def test_memory_and_swap_agree_with_free() -> None:
    def free() -> Figures:
        _, memory, swap = (
            line.split() for line in subprocess.check_output(["free", "-b"], text=True).splitlines()
        )
        return {"mem": 1 - int(memory[6]) / int(memory[1]), "swap": int(swap[2]) / (int(swap[1]) or 1)}

    assert_agrees(free)


@pytest.mark.real_time
@needs("htop")
def test_memory_swap_and_load_agree_with_htop(tmp_path: Path) -> None:
    def size(text: str, key: str) -> float:
        found = re.search(rf"{key}:([\d.]+)([KMGT])", text)
        assert found, text
        return float(found[1]) * float(1024 ** "KMGT".index(found[2]))

    def htop() -> Figures:
        (settings := tmp_path / "htoprc").write_text(
            "left_meters=Memory Swap LoadAverage\nleft_meter_modes=2 2 2\nright_meters=Clock\nright_meter_modes=2\n"
        )
        screen, terminal = pty.openpty()
        env = {
            "PATH": os.environ["PATH"],
            "HTOPRC": str(settings),
            "TERM": "vt100",
            "COLUMNS": "250",
            "LINES": "12",
        }
        with subprocess.Popen(["htop", "-p", "1"], stdin=terminal, stdout=terminal, env=env) as program:
            os.close(terminal)
            text = ""
            try:
                while not (load := re.search(r"Loadaverage:(\d+\.\d\d)", text)):
                    text += os.read(screen, 65536).decode("ascii", "ignore")
                    text = re.sub(r"\x1b[\[(][\d;?]*[A-Za-z]|\$<\d+>|[\x00\x0e\x0f ]", "", text)
            finally:
                program.kill()
                os.close(screen)
        memory, _, swap = text.partition("Swp")
        used = 1 - size(memory, "available") / size(memory, "Mem")
        return {"mem": used, "swap": size(swap, "used") / (size(swap, "") or 1), "load": float(load[1])}

    with pytest.MonkeyPatch.context() as patch:
        patch.setitem(MARGINS, "mem", 0.015)  # it shows three digits
        assert_agrees(htop)


@pytest.fixture
def scrape() -> Iterator[Callable[[], Figures]]:
    with bound() as free:
        address = f"127.0.0.1:{free.getsockname()[1]}"
    flags = (
        f"--collector.{name}"
        for name in ("disable-defaults", "cpu", "meminfo", "loadavg", "netdev", "diskstats")
    )
    words = [
        "prometheus-node-exporter",
        f"--web.listen-address={address}",
        "--web.disable-exporter-metrics",
        *flags,
    ]

    def metrics() -> Figures:
        with (
            contextlib.suppress(OSError),
            urllib.request.urlopen(f"http://{address}/metrics", timeout=60) as answer,
        ):
            lines = (line.rpartition(" ") for line in answer.read().decode().splitlines() if line[:1] != "#")
            return {name.removeprefix("node_"): float(value) for name, _, value in lines}
        return {}

    with subprocess.Popen(words, stderr=subprocess.DEVNULL) as exporter:
        try:
            wait_until(metrics, "node_exporter answers")
            yield metrics
        finally:
            exporter.kill()


@pytest.mark.real_time
@needs("prometheus-node-exporter")
def test_load_and_the_counters_of_processors_and_traffic_agree_with_node_exporter(
    scrape: Callable[[], Figures],
) -> None:
    def load() -> Figures:
        found = {
            name.removeprefix("memory_").removesuffix("_bytes"): value for name, value in scrape().items()
        }
        swap = (found["SwapTotal"] - found["SwapFree"]) / (found["SwapTotal"] or 1)
        return {"mem": 1 - found["MemAvailable"] / found["MemTotal"], "swap": swap, "load": found["load1"]}

    assert_agrees(load)

    counters, processors = traffic.Traffic(), host_load.ProcessorTimes()
    before, *_, after = scrape(), counters.network(), counters.drives(), processors.loads(), scrape()
    for rates, names in (
        (counters._network, ("network_receive", "network_transmit")),
        (counters._drives, ("disk_read", "disk_written")),
    ):
        for device, counted in rates._last.items():
            for name, value in zip(names, counted, strict=True):
                key = f'{name}_bytes_total{{device="{device.strip().decode()}"}}'
                assert before[key] <= value <= after[key], key
    for number, (_, idle) in processors._last.items():
        keys = [f'cpu_seconds_total{{cpu="{number}",mode="{mode}"}}' for mode in ("idle", "iowait")]
        least, most = (sum(found[key] for key in keys) for found in (before, after))
        assert least - 5 <= idle / os.sysconf("SC_CLK_TCK") <= most + 5, (
            "the time for waits can run backwards"
        )
