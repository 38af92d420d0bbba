"""Tests what the page for phones shows, and how it looks in a browser."""

import json
import os
import re
import subprocess
from pathlib import Path

import pytest

from agent.metrics.daily_usage import DailyUsage
from agent.metrics.status_page import Snapshot, render_status
from agent.protocol.lists.checks import HostResult, ListedCheck
from agent.protocol.lists.disks import DISKS
from agent.protocol.lists.nodes import ListedNode
from tests.needs import needs

NOW_MS = 1_800_000_000_000
HOSTILE = '"><script>alert(1)</script><img src=x>\x1b\u202e'
PHONE_WIDTH = 360


def check(name: str, state: str, **more: object) -> ListedCheck:
    results = (HostResult(node="web-1", ok=False, age_ms=12_000, detail="PRIVATE", address="PRIVATE"),)
    known = {"kind": "http", "since_ms": 300_000, "results": results, "uptime": 0.99999, **more}
    return ListedCheck(
        name=name, state=state, target="PRIVATE", reason="PRIVATE", last_lines=("PRIVATE",), **known
    )


def host(name: str, state: str, **more: object) -> ListedNode:
    row = {"name": name, "state": state, "since_ms": 120_000, "reason": "PRIVATE", "addr": "PRIVATE", **more}
    return ListedNode.decode(row, clean_text=False)


SEEN = Snapshot(
    "lab",
    "web-1",
    NOW_MS,
    days={"1": DailyUsage([at % 24 / 30 for at in range(96)], [0.4] * 40 + [None] * 10 + [0.7] * 46)},
    hosts=[
        host("web-1", "alive", id="1", cpu=0.12, mem=0.4, disk=0.71, vitals_age_ms=3000),
        host("nas", "dead", last_seen_ms=125_000),
        host("w" * 128, "draining"),
    ],
    checks=[
        check(
            "blog",
            "up",
            took_ms=43.0,
            recent="-" * 4 + "u" * 20,
            expiring=True,
            cert_left_ms=4 * 10**8,
            cert_expires_at_ms=NOW_MS + 4 * 10**8,
        ),
        check("shop", "down", recent="u" * 20 + "pudd"),
        check("backup", "up", kind="heartbeat", recent="u" * 24),
    ],
    alerts=[
        {
            "name": "check failed",
            "subject": "shop",
            "state": "firing",
            "since_ms": 300_000,
            "text": "PRIVATE",
        },
        {"name": HOSTILE, "node": "nas", "subject": "PRIVATE", "state": "acked", "reason": "PRIVATE"},
    ],
)


def words_of(page: str) -> list[str]:
    return [
        re.sub(r"<[^>]*>", "", item.replace("</p><p", "</p> | <p", 1))
        for item in re.findall("<li .*</li>", page)
    ]


def test_page_has_states_figures_and_ages_with_trouble_first() -> None:
    page = render_status(SEEN)
    assert "<title>lab: 1 host and 2 checks unhealthy, 2 alerts</title>" in page
    shown = words_of(page)
    assert shown[:1] + shown[2:3] + shown[4:] == [
        "check failed: shop firing | for 5m",
        "nas dead | for 2m · last seen 2m ago",
        "web-1 alive | CPU 12% · memory 40% · disk 71% · 3s ago last day: CPU memory",
        "blog up | for 5m · 43ms · 99.99% up · certificate expires in 4d · probed 12s ago",
        "shop down | for 5m · 99.99% up · probed 12s ago",
        "backup up | for 5m · 99.99% up · ran 12s ago",
    ]
    assert "lab: no problems" in render_status(SEEN._replace(hosts=SEEN.hosts[:1], checks=[], alerts=[]))


def test_host_has_a_plot_of_its_last_day_with_gaps_where_nothing_is_recorded() -> None:
    page = render_status(SEEN._replace(days={"1": DailyUsage([0.1, 1.0, None, 0.0], [None] * 4)}))
    assert re.findall('<path class="(\\w+)" d="(.*?)"', page) == [
        ("cpu", "M0.5 90h0L1.5 0h0M3.5 100h0"),
        ("memory", ""),
    ]


def test_trouble_of_a_list_shows_only_its_title_and_state() -> None:
    disk = {"node": "nas", "mount": "/data", "device": "PRIVATE", "state": "full", "reason": "PRIVATE"}
    page = render_status(
        SEEN._replace(hosts=[], checks=[], alerts=[], problems={"disks": DISKS.problems(disk)})
    )
    assert words_of(page) == ["/data on nas full | "] and "lab: 1 problem" in page and "PRIVATE" not in page


def test_busy_host_is_no_trouble_and_a_lost_contact_is_one_alert() -> None:
    busy = host("web-1", "degraded", causes=[{"code": "cpu", "detail": "100%"}])
    assert "lab: no problems" in render_status(SEEN._replace(hosts=[busy], checks=[], alerts=[]))
    alerts = [
        {"name": name, "node": node, "cause": cause, "state": "firing", "told_at_ms": told_at_ms}
        for name, told_at_ms in (("host down", 1), ("check failed", None))
        for node, cause in (("web-1", "cut off"), ("nas", "dead"))
    ]
    assert words_of(render_status(SEEN._replace(hosts=[], checks=[], alerts=alerts))) == [
        "host down: nas firing | ",
        "web-1 lost contact with its mesh firing | ",
    ]


def test_alert_is_silenced_only_by_an_operator() -> None:
    alerts = [
        {"name": name, "state": "silenced", "planned": planned, "told_at_ms": told_at_ms}
        for name, planned, told_at_ms in (
            ("earlier", True, 1),
            ("meanwhile", True, None),
            ("muted", False, 1),
        )
    ]
    assert words_of(render_status(SEEN._replace(hosts=[], checks=[], alerts=alerts))) == [
        "earlier firing | ",
        "meanwhile planned work | ",
        "muted silenced | ",
    ]


def test_page_has_nothing_private_and_text_stays_text() -> None:
    page = render_status(
        SEEN._replace(mesh=HOSTILE, node=HOSTILE, hosts=[*SEEN.hosts, host(HOSTILE, HOSTILE)])
    )
    assert not re.search("PRIVATE|<script|<img|<link|url\\(|\x1b|\u202e", page)
    assert "&lt;script&gt;" in page


FRAME = f"""<iframe src="page.html" style="width: {PHONE_WIDTH}px; height: 2000px; border: 0"></iframe>
<script>onload = () => {{
  const page = frames[0], root = page.document.documentElement;
  document.body.textContent = JSON.stringify({{
    width: root.scrollWidth,
    background: page.getComputedStyle(page.document.body).backgroundColor,
    warns: page.getComputedStyle(page.document.getElementById("old")).visibility,
    loaded: page.performance.getEntriesByType("resource").length + page.document.scripts.length,
  }});
}}</script>"""


@pytest.mark.soak
@needs("chromium")
@pytest.mark.parametrize(
    ("scheme", "background"), [(1, "rgb(243, 244, 246)"), (0, "rgb(16, 18, 22)")], ids=["light", "dark"]
)
def test_page_fits_a_phone_in_chromium(scheme: int, background: str, tmp_path: Path) -> None:
    """A frame gives the width, as Chromium has no window as narrow as a phone."""
    (tmp_path / "page.html").write_text(render_status(SEEN), encoding="utf-8")
    (tmp_path / "frame.html").write_text(FRAME)
    words = [
        "chromium",
        "--headless",
        "--disable-gpu",
        "--no-first-run",
        f"--user-data-dir={tmp_path}/profile",
    ]
    words += [
        "--disable-background-networking",
        "--disable-component-update",
        "--disable-sync",
        "--disable-quic",
    ]
    words += ["--host-resolver-rules=MAP * ~NOTFOUND", "--no-proxy-server", "--allow-file-access-from-files"]
    words += [f"--blink-settings=preferredColorScheme={scheme}", *["--no-sandbox"] * (os.geteuid() == 0)]
    done = subprocess.run(
        [*words, "--dump-dom", f"file://{tmp_path}/frame.html"], capture_output=True, text=True, timeout=200
    )
    found = re.search("<body>({.*})</body>", done.stdout)
    assert found, done.stdout + done.stderr
    assert json.loads(found[1]) == {
        "width": PHONE_WIDTH,
        "background": background,
        "warns": "hidden",
        "loaded": 0,
    }
