"""Tests when the host that pings lets another one try."""

import asyncio

from agent.alerts import notifiers, pings
from agent.alerts.receivers import ReceiverProblem


def test_host_hands_over_when_its_requests_keep_failing(monkeypatch):
    monkeypatch.setattr(pings, "HAND_OVER_S", 0.05)
    requests = []

    async def ping(contacts, name):
        requests.append(name)
        raise ReceiverProblem("no route to host")

    async def main():
        handed_over = asyncio.Event()
        running = asyncio.create_task(
            pings.Pings(None, None, lambda: True, handed_over.set)._run("watchdog", 0.01)
        )
        await asyncio.wait_for(handed_over.wait(), 60)
        running.cancel()

    monkeypatch.setattr(notifiers, "ping", ping)
    asyncio.run(main())
    assert set(requests) == {"watchdog"}
