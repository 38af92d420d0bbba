"""Tests of metrics over HTTP, read by programs that are not ours, and of a node's load history after its death."""

import json
import os
import signal
import subprocess
import urllib.parse
import urllib.request
from pathlib import Path

import pytest

from tests.discovery.links.loopback_links import bound
from tests.fleet.harness import Fleet
from tests.needs import needs
from tests.waiting import eventually, wait_until


def fetch(addr: str, path: str) -> str:
    with urllib.request.urlopen(f"http://{addr}{path}", timeout=60) as answer:
        return str(answer.read().decode())


def metric(text: str, name: str, **labels: str) -> float | None:
    """Returns the metric with this name and these labels, or None."""
    for line in text.splitlines():
        if line.startswith(f"quarterdeck_{name}{{") and all(f'{k}="{v}"' in line for k, v in labels.items()):
            return float(line.rpartition(" ")[2])
    return None


@pytest.mark.main_path
def test_metrics_cover_the_fleet_and_history_covers_a_dead_node(fleet: Fleet, tmp_path: Path) -> None:
    web, db = fleet.boot("web", "db", flags=("--metrics", "0"))
    addr = web.wait("metrics.ready")["addr"]
    assert metric(fetch(addr, "/metrics"), "node_up", node="web", mesh="alpha", kind="compute") == 1
    assert metric(fetch(addr, "/metrics"), "node_up", node="db") is None
    wait_until(
        lambda: metric(fetch(addr, "/fleet"), "node_disk_ratio", node="db"), "figures of the other node"
    )

    daemon = '[[daemon]]\nname = "nap"\ncommand = ["sleep", "600"]\non = "node=db"\n'
    spec = daemon + '[[alert]]\nname = "up"\nwhen = "fleet node:db"\n'
    (tmp_path / "spec.toml").write_text(spec)
    assert fleet.qd("apply", str(tmp_path / "spec.toml")).returncode == 0
    wait_until(
        lambda: metric(fetch(addr, "/fleet"), "service_up", node="db", service="nap") == 1, "its daemon"
    )
    wait_until(lambda: metric(fetch(addr, "/fleet"), "alerts_firing", node="db") == 1, "the alert about it")
    assert metric(fetch(addr, "/fleet"), "alerts_firing", node="web") == 0

    own = fleet.qd_json("history", "db", "--for", "1h")
    assert own["from_replica"] is None and own["samples"][-1]["disk"] is not None
    assert own["samples"][0]["cpu"] is None and len(own["samples"]) == 60
    (nap,) = fleet.qd_json("daemons")
    db.signal(signal.SIGKILL)
    os.kill(nap["pid"], signal.SIGKILL)
    wait_until(
        lambda: metric(fetch(addr, "/fleet"), "node_up", node="db") == 0, "the death among the figures"
    )

    @eventually
    def _() -> None:
        copy = fleet.qd_json("history", "db", "--for", "1h", "--via", "web")
        assert copy["from_replica"] == "web"
        assert any(sample["disk"] is not None for sample in copy["samples"])

    shown = fleet.qd("history", "db")
    assert (
        shown.returncode == 0 and "from the copy of its log on web" in shown.stdout and "100%" in shown.stdout
    )

    taken = fleet.agent("late", "--metrics", addr).start()
    assert f"metrics {addr}: " in taken.wait("node.defect", part="metrics")["reason"]
    web.stop()
    assert taken.wait("metrics.ready", 90)["addr"] == addr


@pytest.mark.soak
@needs("prometheus")
def test_prometheus_scrapes_both_pages(fleet: Fleet, tmp_path: Path) -> None:
    web, _ = fleet.boot("web", "db", flags=("--metrics", "0"))
    addr = web.wait("metrics.ready")["addr"]
    with bound() as free:
        here = f"127.0.0.1:{free.getsockname()[1]}"
    jobs = [
        {"job_name": path[1:], "metrics_path": path, "static_configs": [{"targets": [addr]}]}
        for path in ("/metrics", "/fleet")
    ]
    config = tmp_path / "prometheus.yml"  # JSON is YAML
    config.write_text(json.dumps({"global": {"scrape_interval": "1s"}, "scrape_configs": jobs}))
    words = [
        f"--config.file={config}",
        f"--storage.tsdb.path={tmp_path}/data",
        f"--web.listen-address={here}",
    ]
    process = subprocess.Popen(["prometheus", *words], stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)

    def found(query: str) -> list[str]:
        try:
            text = fetch(here, f"/api/v1/query?query={urllib.parse.quote(query)}")
        except OSError:
            return []
        return [series["value"][1] for series in json.loads(text)["data"]["result"]]

    try:
        wait_until(lambda: found("up") == ["1", "1"], "both jobs are up", 60)
        wait_until(lambda: found('quarterdeck_node_up{job="fleet"}') == ["1", "1"], "both nodes", 60)
    finally:
        process.terminate()
        process.wait(60)
