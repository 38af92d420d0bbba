"""Tests of the Chains and Audit views: their models, `qd view`, agents without chains, and how rarely the console asks
again."""

import asyncio
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from agent.views.lists.audit import REREAD_ROWS, Audit, AuditHistory, merge_histories
from agent.views.lists.chains import Chains
from agent.views.registry import VIEWS, parse_locator
from discovery.errors import Refused, Unreachable
from tests.tui.console.console_fixture import NORMAL, WIDE, console
from tests.tui.console.fake_client import FakeClient
from tests.tui.console.fake_lists import audit, chain, chains, op
from tests.tui.console.fake_nodes import first_frame, row
from tui.client.meshes.attach_meshes import as_multi_mesh
from tui.console.polls import fleet_poll
from tui.model.ops.blast_radius import forecast


def names(rows: list[dict[str, Any]], line: str = "") -> list[str]:
    return [row["name"] for row in VIEWS["chains"].select_documents(rows, parse_locator(f"chains {line}"))]


def ops(rows: list[dict[str, Any]], line: str = "") -> list[str]:
    return [row["op"] for row in VIEWS["audit"].select_documents(rows, parse_locator(f"audit {line}"))]


def test_chains_without_holders_come_first_then_those_with_too_few() -> None:
    assert names(chains()) == ["gone.iso", "site.tar", "model-v7.bin", "spare.img", "orders"]


@pytest.mark.parametrize(
    ("line", "found"),
    [
        ("underheld:yes", ["gone.iso", "site.tar", "model-v7.bin"]),
        ("kind:chain", ["orders"]),
        ("held<2", ["gone.iso", "site.tar"]),
        ("holders:77b1e9 sort:name", ["orders", "spare.img"]),
        ("settles<1m", ["site.tar"]),
        ("coming:e91b04", ["model-v7.bin"]),
        ("leader:gateway !underheld:yes", ["spare.img", "orders"]),
    ],
)
def test_chain_filter_leaves_exactly_these(line: str, found: list[str]) -> None:
    assert names(chains(), line) == found


def test_chain_row_counts_missing_moving_and_waiting_copies() -> None:
    reported = {row.name: row for row in Chains.read(chains(), 100.0)}
    assert reported["model-v7.bin"].detail(100.0) == "1 more wanted: being copied to alpha.compute.e91b04 43%"
    assert reported["site.tar"].detail(102.0) == "2 more wanted: replaced in 0:40"
    [spare] = Chains.read([chain("spare", 4, stabilising_ms=42_000)], 100.0)
    assert spare.detail(102.0) == "1 more than wanted, changes to its copies wait for another 0:40"
    assert reported["site.tar"].detail(200.0) == "2 more wanted: about to be replaced"
    [soon] = Chains.read([chain("db.sql", 2) | {"stabilising_ms": 60_000}], 100.0)
    assert soon.detail(108.0) == "1 more wanted: replaced in 0:52"
    assert soon.detail(161.0) == "1 more wanted: about to be replaced"
    [last] = Chains.read([chain("last.sql", 1)])
    assert reported["gone.iso"].rank < last.rank < soon.rank, "the worst comes first"
    assert reported["gone.iso"].detail(100.0) == "no host has a copy: no copy is being made"
    assert reported["spare.img"].detail(100.0) == "1 more than wanted"
    [waiting] = Chains.read(
        [chain("log", 2) | {"held": 0, "holders": [], "held_back": "no node\x1b can take it: 2 cordoned"}]
    )
    assert waiting.detail(0.0) == "no host has a copy: no node can take it: 2 cordoned"
    [drained] = Chains.read([chain("x", 3) | {"held": 2}])
    assert drained.detail(0.0).endswith("1 holder is drained or in maintenance and not counted")
    assert reported["orders"].detail(100.0) == "" and reported["orders"].held_text == "3/3"


def test_chain_without_figures_shows_them_as_unknown() -> None:
    [row] = Chains.read(
        [chain("x", 0, None) | {"held": None} | {"pulls": [{"node": "n", "done": None, "total": 0}]}]
    )
    assert (row.held_text, row.missing, row.pulls_text()) == ("–/–", 0, "n begins")


@pytest.mark.slow
@given(
    st.dictionaries(
        st.sampled_from(sorted(chain("x", 1))),
        st.none() | st.integers() | st.text(max_size=9) | st.lists(st.none()),
    )
)
def test_chain_rows_of_nonsense_never_raise(data: dict[str, Any]) -> None:
    model = Chains()
    model.fold({"rows": [chain("x", 1) | data]}, 0.0)
    VIEWS["chains"].row_texts(list(model.rows.values()), 1.0)
    for made in model.rows.values():
        made.paragraph(1.0)


def test_audit_comes_newest_first_with_the_refused_and_the_void() -> None:
    assert ops(audit()) == ["resume", "drain", "kill", "maintenance_enter", "cordon"]
    assert ops(audit(), "trouble:yes") == ["resume", "drain", "kill"]
    assert ops(audit(), "result:refused,void") == ["drain", "kill"]
    assert ops(audit(), "verified:no") == ["resume"]
    assert ops(audit(), "operator:ops1 sort:op") == ["maintenance_enter"]
    assert ops(audit(), "replay") == ["kill"]


def test_audit_table_shows_verdict_and_date_of_each() -> None:
    titles, *rows = VIEWS["audit"].text_table(audit(), parse_locator("audit"))
    assert titles == ["WHEN", "COMMAND", "TARGET", "RESULT", "OPERATOR", "SIGNATURE", "REASON"]
    assert [row[5] for row in rows] == ["NOT VERIFIED", "verified", "–", "verified", "verified"]
    assert rows[3][1] == "maintenance enter" and len(rows[0][0]) == 19


def test_audit_appends_new_ops_and_reloads_after_a_late_one() -> None:
    record = AuditHistory("alpha")
    rows = [op(at, "cordon", at) for at in range(REREAD_ROWS + 50)]
    assert record.next_offset("a") == 0 and record.apply("a", 0, rows)
    assert record.next_offset("a") == 50 and record.next_offset("b") == 0
    later = [*rows[50:], op(900, "kill", 1)]
    assert not record.apply("a", 50, [op(49, "late", 7), *later]) and not record.apply("a", 50, [])
    assert record.apply("a", 50, later)
    assert [row["op_id"] for row in record.rows] == [row["op_id"] for row in [*rows, later[-1]]]


def test_ops_of_several_meshes_stand_in_the_order_of_their_time() -> None:
    one, two = AuditHistory("alpha"), AuditHistory("beta")
    one.apply("a", 0, [op(1, "cordon", 1), op(5, "kill", 1)])
    two.apply("b", 0, [op(3, "drain", 2)])
    assert [(row["mesh"], row["op"]) for row in merge_histories([one, two])] == [
        ("alpha", "cordon"),
        ("beta", "drain"),
        ("alpha", "kill"),
    ]


def test_unchanged_audit_is_not_rebuilt() -> None:
    model = Audit()
    model.fold({"rows": audit()}, 0.0)
    version, rows = model.version, model.rows
    model.fold({"rows": audit()}, 9.0)
    assert model.version == version and model.rows is rows and model.last_response_at == 9.0
    model.fold({"rows": [*audit(), op(5, "kill", 1)]}, 10.0)
    assert len(model.rows) == 6 and next(iter(model.rows.values())).op == "kill"


def test_audit_names_targets_that_the_view_knows() -> None:
    model = Audit()
    model.fold({"rows": audit(), "names": {f"{0x4F1A77:016x}": "alpha.gateway.4f1a77"}}, 0.0)
    killed = next(entry for entry in model.rows.values() if entry.op == "kill")
    assert killed.target == "alpha.gateway.4f1a77"
    assert "refused: replay: op_id seen before" in killed.paragraph(0.0)
    assert "recorded by alpha.gateway.4f1a77" in killed.paragraph(0.0)


@given(
    st.dictionaries(
        st.sampled_from(sorted(op(0, "kill", 1))),
        st.none() | st.integers() | st.text(max_size=9) | st.lists(st.none()),
    )
)
@pytest.mark.slow
def test_audit_rows_of_nonsense_never_raise(data: dict[str, Any]) -> None:
    model = Audit()
    model.fold({"rows": [op(0, "kill", 1) | data, None, 7], "names": 3, "first": "x"}, 0.0)
    VIEWS["audit"].row_texts(list(model.rows.values()), 1.0)
    for made in model.rows.values():
        made.paragraph(1.0)


# --- on the screen


@pytest.mark.parametrize("size", [NORMAL, WIDE])
@pytest.mark.slow_variants
def test_chains_view_shows_counts_progress_and_countdown(size: tuple[int, int]) -> None:
    async def main() -> None:
        async with console(size=size) as here:
            await here.press(":view_chains")
            await here.shows(
                "Chains 5 chains and files", "3 short of copies", "1 being copied", "0/3", "43%", "0:4"
            )
            await here.shows("no host has a copy: no copy is being made")
            assert all(len(text) == size[0] for text in here.text.splitlines())

    asyncio.run(main())


def test_enter_on_a_chain_shows_its_holders_in_the_fleet() -> None:
    async def main() -> None:
        async with console() as here:
            await here.press(":view_chains")
            await here.shows("model-v7.bin")
            await here.press("down", "down", "enter")
            await here.shows(" name=alpha.gateway.4f1a77,alpha.broker.11c3a0", "Hosts 2 of 12 ")
            await here.press("-")
            await here.shows("Chains 5 chains")
            await here.press("1")
            await here.shows("Hosts 12 ─")

    asyncio.run(main())


def test_audit_view_tells_outcomes_and_asks_only_for_the_end(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(fleet_poll, "EVERY_S", 0.0)

    async def main() -> None:
        rows = [op(at - 9_000, "cordon", 0x11C3A0) for at in range(REREAD_ROWS + 10)]
        async with console(size=WIDE) as here:
            here.client.audit_rows = [*rows, *audit()[2:]]
            await here.press(":view_audit")
            await here.shows(
                "Audit 213 commands  of alpha  1 refused  1 void  1 NOT VERIFIED",
                "replay: op_id seen before",
            )
            assert "alpha.gateway.4f1a77" in here.line("ops3") and "refused" in here.line("ops3")
            polled = here.client.polled
            here.client.audit_rows.append(op(5, "kill", 0x4F1A77))
            here.app._tick()
            await here.shows("Audit 214 commands")
            assert polled[:2] == ["audit 0", "audit 13"] and "audit 0" not in polled[1:]
            here.client.audit_rows.insert(0, op(-99_000, "uncordon", 0x11C3A0))
            here.app._tick()
            await here.shows("Audit 215 commands")
            assert polled.count("audit 0") == 2 and polled[polled.index("audit 0", 1) - 1] == "audit 14"

    asyncio.run(main())


def test_chains_and_audit_show_a_refusal_until_a_reload() -> None:
    async def main() -> None:
        async with console() as here:
            here.client.chain_rows = here.client.audit_rows = Refused("busy", "too many calls")
            await here.press(":view_chains")
            await here.shows("too many calls")
            await here.press(":view_audit")
            await here.shows("too many calls")
            here.client.chain_rows = here.client.audit_rows = []
            await here.press("f5")
            await here.shows("no command is recorded in alpha", "qd audit --export DIR")
            await here.press(":view_chains", "f5")
            await here.shows("this mesh stores no chains or files", "qd put FILE")

    asyncio.run(main())


def test_ops_work_neither_in_chains_nor_in_audit() -> None:
    async def main() -> None:
        async with console() as here:
            for key, there in ((":chains", "Chains 5 chains"), (":audit", "Audit 5 commands")):
                await here.press(key)
                await here.shows(there)
                await here.press("X")
                assert here.app.overlays.current is None

    asyncio.run(main())


# --- forecasts


def test_kill_forecast_counts_lost_copies_over_all_targets() -> None:
    held = [f"alpha.broker.{n:06x}" for n in (1, 2, 3)]
    rows = [row(name, at) for at, name in enumerate(held, 1)]
    kept = Chains.read(
        [
            chain("orders", 3, holders=held),
            chain("log", 2, 2, holders=held[:2]),
            chain("spare", 3, 1, holders=held),
            chain("node/alpha.broker.000001", 3, kind="chain", holders=held),
        ]
    )
    reported = forecast(rows, [rows[0]["id"], rows[1]["id"]], "kill", holdings=kept)
    assert (
        "orders 3 → 1 of 3 held, log 2 → 0 of 2 held; 1 agent journal short of copies" in reported.lines[0][1]
    )
    assert "no other host has a copy of log" in reported.warnings and reported.danger
    one = forecast(rows, [rows[2]["id"]], "kill", holdings=kept)
    assert "orders 3 → 2 of 3 held" in one.lines[0][1] and "log" not in one.lines[0][1] and not one.danger
    assert "held" not in forecast(rows, [rows[2]["id"]], "drain", holdings=kept).lines[0][1]


def test_kill_of_uncounted_holder_loses_nothing_unless_it_is_the_last() -> None:
    held = [f"alpha.broker.{n:06x}" for n in (1, 2)]
    rows = [row(held[0], 1, state="draining"), row(held[1], 2)]
    kept = Chains.read([chain("orders", 1, 3, holders=held), chain("log", 0, 2, holders=held[:1])])
    reported = forecast(rows, [rows[0]["id"]], "kill", holdings=kept)
    assert "orders" not in reported.lines[0][1] and "no other host has a copy of log" in reported.warnings
    both = forecast(rows, [r["id"] for r in rows], "kill", holdings=kept)
    assert "no other host has a copy of orders, log" in both.warnings


def test_kill_panel_asks_for_the_holders_of_chains() -> None:
    async def main() -> None:
        async with console(size=WIDE) as here:
            await here.press("/", "=name:11c3a0", "enter", "X")
            await here.shows("Kill 1 host", "model-v7.bin 2 → 1 of 3 held", "orders 3 → 2 of 3 held")
            assert here.client.polled == ["chains"]

    asyncio.run(main())


class FakeDialer:
    """Returns fake clients for other meshes. A mesh without one can't be reached."""

    def __init__(self, **clients: FakeClient) -> None:
        self.clients = clients
        self.asked: list[str] = []

    async def connect(self, mesh: str, open_clients: Any) -> FakeClient:
        self.asked.append(mesh)
        if mesh not in self.clients:
            raise Unreachable(f"mesh {mesh}: nobody answers")
        return self.clients[mesh]


def across(dialer: FakeDialer, first: FakeClient | None = None) -> list[Any]:
    """Returns the console's client, whose agent lists beta and gamma in its directory."""
    directory = [{"mesh": "alpha"}, *({"mesh": mesh, "listed": True} for mesh in ("beta", "gamma"))]
    first = first or FakeClient()
    first.put({**first_frame(), "meshes": directory})
    client = as_multi_mesh(first, dialer)
    client.follows_directory = True
    return [client]


def other_mesh() -> FakeClient:
    client = FakeClient()
    client.hello |= {"mesh": "beta", "name": "beta.gateway.b03c21"}
    client.chain_rows = [chain("beta.img", 1, 2, mesh="beta", leader="beta.gateway.b03c21")]
    client.audit_rows = [op(-5, "update", 0xB03C21)]
    return client


def test_chains_of_every_mesh_are_asked_of_one_of_its_nodes_and_the_silent_are_named() -> None:
    async def main() -> None:
        reach = FakeDialer(beta=other_mesh())
        async with console(size=WIDE, clients=across(reach)) as here:
            await here.press(":view_chains")
            await here.shows("Chains 6 chains and files", "beta.img", "1 silent: mesh gamma")
            assert set(reach.asked) == {"beta", "gamma"}
            await here.press(":", "=chains @beta", "enter")
            await here.shows("  @beta")

    asyncio.run(main())


def test_audit_is_of_every_mesh_or_of_the_one_that_is_named() -> None:
    async def main() -> None:
        async with console(size=WIDE, clients=across(FakeDialer(beta=other_mesh()))) as here:
            await here.press(":view_audit")
            await here.shows("Audit 6 commands", "1 silent: mesh gamma", "ops3", "beta.gateway.b03c21")
            await here.press(":", "=audit @beta", "enter")
            await here.shows("Audit 1 command  @beta", "beta.gateway.b03c21", "update")
            await here.press(":", "=audit @gamma", "enter")
            await here.shows("mesh gamma: nobody answers")

    asyncio.run(main())


def test_kill_panel_asks_the_mesh_of_its_target() -> None:
    async def main() -> None:
        beta = other_mesh()
        beta.chain_rows = [
            chain("beta.img", 2, 2, mesh="beta", holders=["beta.broker.e4410c", "beta.broker.d2c9f0"])
        ]
        alpha = FakeClient()
        async with console(size=WIDE, clients=across(FakeDialer(beta=beta), alpha)) as here:
            await here.press("/", "=name:e4410c", "enter", "X")
            await here.shows("beta.img 2 → 1 of 2 held")
            assert alpha.polled == []

    asyncio.run(main())
