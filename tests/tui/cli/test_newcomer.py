"""Tests what the everyday commands show to a person, and the words that they take from one."""

import sys
from typing import Any

import pytest

from agent.system.home import Home
from tests.tui.cli.run_qd import Qd
from tests.tui.fake_agent import CannedAgent


@pytest.mark.slow
def test_terminal_gets_the_hosts_and_a_pipe_also_the_insides(
    agent: CannedAgent, qd: Qd, monkeypatch: pytest.MonkeyPatch
) -> None:
    def shown(*words: str) -> str:
        qd(*words)
        return qd.out

    piped = shown("nodes").splitlines()[0].split()
    assert (piped[3], piped[7], piped[9], piped[-1]) == ("KIND", "RTT", "BUILD", "UP")
    assert "\nAgent ──" in shown("node", "alpha.compute") and "client key" in shown("doctor")
    for module in ("text_table", "commands.monitor.node", "commands.setup.doctor"):
        monkeypatch.setattr(f"tui.cli.{module}.is_terminal", lambda stream: stream is sys.stdout)
    head = shown("nodes").splitlines()[0].split()
    assert "UP" in head and "BUILD" not in head and "RTT" not in head
    assert "\nAgent ──" not in shown("node", "alpha.compute")
    assert "\nAgent ──" in shown("node", "alpha.compute", "--all")
    assert "client key" not in shown("doctor") and "`qd doctor --all` lists them" in qd.out
    assert "client key" in shown("doctor", "--all")


def test_ack_and_silence_take_the_name_of_what_fails(home: Home, qd: Qd) -> None:
    alert = {"name": "check failed", "mesh": "alpha", "subject": "backup"}

    async def alerts(link: Any, params) -> Any:
        yield {"rows": [{**alert, "id": "old", "state": "over"}, {**alert, "id": "k3", "state": "firing"}]}

    async def checks(link: Any, params) -> Any:
        yield {"rows": [{"name": "blog", "kind": "http", "target": "http://blog/", "state": "up"}]}

    agent = CannedAgent(home, "alpha.gateway.aaaaaa")
    agent.more_methods = {"alerts": alerts, "checks": checks}
    with agent:
        assert qd.json("ack", "backup")[0]["target"] == "k3"
        assert qd("silence", "backup", "--for", "1h") == 0 and "check failed: backup" in qd.err
        assert qd("silence", "blog", "--for", "1h") == 2 and "`checks name=blog`" in qd.err
        assert qd.json("silence", "blog", "--from", "2h", "--for", "1h")[0]["target"] == "checks name=blog"
        assert qd("silence", "checks name=bolg", "--for", "1h") == 2 and "selects nothing" in qd.err
        assert qd("silence", "alpha.gateway", "--for", "1h") == 0 and "selects alpha.gateway" in qd.err


def test_checks_since_shows_the_uptime_of_that_period(home: Home, qd: Qd) -> None:
    async def checks(link: Any, params) -> Any:
        check = {"kind": "http", "target": "http://blog/", "state": "up", "uptime": 1.0}
        total = {"at_ms": 0, "up_ms": 750, "partial_ms": 0, "down_ms": 250, "took_ms": None}
        history = {"half_hours": [], "days": [total], "changes": []} if "at_ms" in params else None
        yield {"rows": [{**check, "name": "blog", "history": history}, {**check, "name": "unsummed"}]}

    agent = CannedAgent(home, "alpha.gateway.aaaaaa")
    agent.more_methods = {"checks": checks}
    with agent:
        assert [row["uptime"] for row in qd.json("checks")] == [1.0, 1.0]
        blog, unsummed = qd.json("checks", "--since", "2026-01-01", "--until", "2026-01-31")
        assert (blog["uptime"], blog["period"]["until"], unsummed["uptime"]) == (0.75, "2026-01-31", None)
        assert qd("checks", "--since", "2026-01-01") == 0 and "75" in qd.out


def test_silence_by_words_names_the_alerts_that_it_selects(home: Home, qd: Qd) -> None:
    async def alerts(link: Any, params) -> Any:
        yield {
            "rows": [{"id": "k3", "name": "full", "mesh": "alpha", "subject": "/srv/db", "state": "firing"}]
        }

    async def rules(link: Any, params) -> Any:
        return {"rules": [{"name": name, "when": "fleet"} for name in ("disk full", "host down")]}

    agent = CannedAgent(home, "alpha.gateway.aaaaaa")
    agent.more_methods = {"alerts": alerts, "alert_rules": rules}
    with agent:
        for words, selected in (
            ("disk full", "the alerts 'disk full'"),
            ("srv", "the alerts 'full: /srv/db'"),
            ("fleet state:dead", "no host at the moment"),
        ):
            assert qd("silence", words, "--for", "1h") == 0
            assert f"silence: selects {selected}\n" in qd.err
        for words in (
            "phone",
            "disk ful!",
            "fleet node=wbe-1 state:dead",
            "disks tag.a=b",
            "alerts name=ful",
        ):
            assert qd("silence", words, "--for", "1h") == 2 and "selects nothing" in qd.err


def test_alert_test_says_whom_the_routes_leave_out(home: Home, qd: Qd) -> None:
    skipped = {"boss": "the time is outside its hours"}

    async def test_alert(link: Any, params) -> Any:
        return {"node": "web-1", "failed": {}, "sent": ["phone"], "skipped": skipped}

    agent = CannedAgent(home, "alpha.gateway.aaaaaa")
    agent.more_methods = {"test_alert": test_alert}
    with agent:
        assert qd("alerts", "--test", "disk full") == 0
        assert qd.out == "disk full: test sent to phone by web-1\n"
        assert "boss: not tested, because the time is outside its hours" in qd.err
        assert qd.json("alerts", "--test", "disk full")[0]["skipped"] == skipped
