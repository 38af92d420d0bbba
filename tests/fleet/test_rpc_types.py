"""The responses of real agents, of this version and of the previous release, have the declared types."""

import contextlib
import signal

import msgspec
import pytest

from agent.protocol.api.audit import AUDIT
from agent.protocol.api.doctor import DOCTOR
from agent.protocol.api.events import EVENTS
from agent.protocol.api.logs import DAEMON_LOG
from agent.protocol.api.meshes import MESHES
from agent.protocol.api.node_page import NODE
from agent.protocol.api.nodes import HELLO, NODES, RESOLVE
from agent.protocol.api.operations import CHALLENGE
from agent.protocol.api.specs import SPEC
from agent.protocol.api.watch import WATCH
from agent.protocol.lists import LISTS
from agent.protocol.lists.nodes import ListedNode
from discovery.rpc import StreamMethod
from discovery.text import clean
from tests.fleet.test_upgrade import released_agent, run_released_qd
from tests.stored.releases import LATEST_RELEASE, code_of
from tests.waiting import wait_until

pytestmark = pytest.mark.fleet

DAEMONS_SPEC = """
[[daemon]]
name = "web"
command = ["sh", "-c", "echo ready; exec sleep 1000"]
all = true

[[daemon]]
name = "broken"
command = ["false"]
all = true
"""


async def first_responses(client, method, request):
    if not isinstance(method, StreamMethod):
        return [await client.link.call(method, request, 60)]
    async with contextlib.aclosing(client.link.stream(method, request)) as items:
        async for item in items:
            return [item]
    return []


async def check_responses(client):
    requests = [(method, {}) for method in (HELLO, NODES, MESHES, WATCH, EVENTS, AUDIT, DOCTOR, SPEC)]
    requests += [(NODE, {"id": node.id}) for node in await client.nodes()]
    requests += [
        (RESOLVE, {"name": "a"}),
        (CHALLENGE, {"target": client.id}),
        (DAEMON_LOG, {"daemon": "web"}),
    ]
    errors = []
    for method, request in requests:
        for response in await first_responses(client, method, request):
            try:
                msgspec.convert(response, method.response)
                if method in (NODES, WATCH):
                    msgspec.convert(response["rows"], list[ListedNode])
                elif method is NODE:
                    msgspec.convert(response["node"], ListedNode)
            except msgspec.ValidationError as error:
                errors.append(f"{method.name}: {error}")
    assert errors == []


async def check_rows(client):
    """Typed rows have every scalar value that the agent sent, without control characters."""
    for name in ("daemons", "failures", "chains", "operators", "specs", "processes"):
        listing = await client.fetch(LISTS[name])
        for typed in listing.rows:
            row = typed.data
            sent = {key: row[key] for key in LISTS[name].fields if isinstance(row[key], str | int | float)}
            sent |= {key: clean(value) for key, value in sent.items() if isinstance(value, str)}
            assert sent.items() <= msgspec.to_builtins(typed).items(), name


@pytest.mark.parametrize("version", [LATEST_RELEASE, "today"])
def test_responses_have_the_declared_types(fleet, tmp_path, version):
    if version == "today":
        agent = fleet.agent("a").start()
        victim = fleet.agent("b", join=agent).start()
    else:
        code = code_of(version, tmp_path / "code")
        agent = released_agent(fleet, "a", code).start()
        victim = released_agent(fleet, "b", code, join=agent).start()
    fleet.converged([agent, victim])
    spec = tmp_path / "spec.toml"
    spec.write_text(DAEMONS_SPEC)
    if version == "today":
        fleet.qd("apply", str(spec), "--yes")
    else:
        run_released_qd(code, fleet, "apply", str(spec), "--yes")
    wait_until(lambda: all(row["failures"] for row in fleet.rows(agent).values()), "a daemon has failed")
    victim.signal(signal.SIGKILL)
    wait_until(lambda: fleet.rows(agent)["b"]["state"] == "dead", "b is dead", 60)

    fleet.ask(agent, check_responses)
    fleet.ask(agent, check_rows)
