"""Locators: what they mean, how they fail, and what they leave of a fleet."""

import string
from typing import Any

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from agent.views.filters.locator import Locator, LocatorError, Term, parse
from agent.views.fleet.fleet_columns import FLEET
from agent.views.registry import VIEWS, parse_locator
from tests.tui.console.fake_nodes import events, fleet, row

# A shared machine may stop for longer than any example takes.
settings.register_profile("unhurried", deadline=None)
settings.load_profile("unhurried")


def names(found: list[Any]) -> list[str]:
    return [item["name"] for item in found]


def select(line: str, rows: list[dict[str, Any]] | None = None) -> list[str]:
    return names(VIEWS["fleet"].select_documents(fleet() if rows is None else rows, parse_locator(line)))


# -- locators


@pytest.mark.parametrize(
    ("line", "locator"),
    [
        ("", Locator()),
        ("fleet", Locator("fleet")),
        ("events broker", Locator("events", (Term("word", "broker"),))),
        ('"fleet"', Locator(None, (Term("word", "fleet"),))),
        ("a !b", Locator(None, (Term("word", "a"), Term("word", "b", negated=True)))),
        ("/x y/", Locator(None, (Term("regex", "x y"),))),
        (r"/a\/b/", Locator(None, (Term("regex", r"a\/b"),))),
        ("state:dead", Locator(None, (Term("match", "dead", "state"),))),
        ("state:dead,alive", Locator(None, (Term("match", "dead\0alive", "state"),))),
        ('reason:"process gone"', Locator(None, (Term("match", "process gone", "reason"),))),
        ("cpu>80", Locator(None, (Term("compare", "80", "cpu", ">"),))),
        (
            "cpu>=80 mem<=5",
            Locator(None, (Term("compare", "80", "cpu", ">="), Term("compare", "5", "mem", "<="))),
        ),
        ("tag.zone=x", Locator(None, (Term("tag", "x", "zone"),))),
        ("sort:-cpu,name", Locator(None, (), (("cpu", True), ("name", False)))),
        ("fleet @beta", Locator("fleet", (), (), "beta")),
        ("127.0.0.1:7946", Locator(None, (Term("word", "127.0.0.1:7946"),))),
        (
            "fleet state:degraded cpu>80 sort:-cpu @beta",
            Locator(
                "fleet",
                (Term("match", "degraded", "state"), Term("compare", "80", "cpu", ">")),
                (("cpu", True),),
                "beta",
            ),
        ),
    ],
)
def test_valid_line_gives_a_locator(line: str, locator: Locator) -> None:
    assert parse(line, VIEWS) == locator


@pytest.mark.parametrize(
    ("line", "pos", "printed"),
    [
        ("fleet /x", 6, "not closed"),
        ("a //", 2, "nothing between"),
        ("a /(/", 3, "regular expression"),
        ("cpux>3", 0, 'no column "cpux"; did you mean cpu'),
        ("a !cpux>3", 3, "no column"),
        ("cpu>", 4, "nothing after"),
        ("cpu>hot", 4, "takes a value"),
        ("cpu > hot", 6, "takes a value"),
        ("cpu >", 5, "nothing after"),
        ("state>3", 0, "is not numeric"),
        ("age>soon", 4, "30s, 5m or 2d"),
        ("fresh:perhaps", 6, "yes or no"),
        ("a @B", 2, "a mesh is"),
        ("@a @b", 3, "one mesh"),
        ("a ! b", 2, "nothing after !"),
        ("!sort:cpu", 0, "can't reverse"),
        ("sort:", 5, "takes columns"),
        ("a sort:cpux", 2, "no column"),
        ('name:"x', 5, "not closed"),
        ('""', 0, "nothing between"),
        ('name:"a"b', 8, "space"),
        ("tag.zone>3", 8, "= only"),
    ],
)
def test_invalid_locator_gives_the_error_position(line: str, pos: int, printed: str) -> None:
    with pytest.raises(LocatorError) as why:
        parse_locator(line)
    assert printed in why.value.text
    assert why.value.pos == pos


@pytest.mark.parametrize(
    ("line", "meant"),
    [
        ("fleet disk > 5", "fleet disk>5"),
        ("disk >= 5 !cpu< 3", "fleet disk>=5 !cpu<3"),
        ("fleet state = dead tag.rack = 3", "fleet state=dead tag.rack=3"),
        ("daemons > 2", "fleet daemons>2"),
        ('fleet disk ">" 5', 'fleet disk ">" 5'),
        ("failures reason <none>", 'failures reason "<none>"'),
        ("events cpu > 5", 'events cpu ">" 5'),
    ],
)
def test_comparison_with_blanks_is_one_where_the_view_has_that_column(line: str, meant: str) -> None:
    assert parse_locator(line).text() == meant
    assert parse_locator(meant) == parse_locator(line)


@pytest.mark.slow
@given(st.text(max_size=60))
@example('fleet !"a b" /x y/ cpu>3 sort:-cpu @beta state:a,b tag.z="q r"')
@example("state:,")
@example('\\ " \\"')
def test_any_line_parses_to_a_locator_that_prints_and_parses_again_or_is_an_error_inside_it(
    line: str,
) -> None:
    try:
        locator = parse(line, VIEWS)
    except LocatorError as error:
        assert 0 <= error.pos <= len(line)
        assert error.text
        return
    assert parse(locator.text(), VIEWS) == locator


_WORD = st.text(string.ascii_letters + string.digits + '._-:,<>=!/@"\\ é日', min_size=1, max_size=12).filter(
    str.strip
)


@given(
    st.lists(
        st.tuples(st.sampled_from(["word", "match", "compare", "tag"]), _WORD, st.booleans()), max_size=5
    )
)
def test_every_term_survives_being_printed(made: list[tuple[str, str, bool]]) -> None:
    column = {"word": "", "match": "state", "compare": "cpu", "tag": "zone"}
    terms = tuple(Term(kind, value, column[kind], negated=turned) for kind, value, turned in made)  # type: ignore[arg-type]
    assert parse(Locator("fleet", terms).text(), VIEWS).terms == terms


@pytest.mark.parametrize(
    ("line", "count"),
    [
        ("", 14),
        ("state:degraded", 1),
        ("state:d", 3),
        ("state:dead,updating", 2),
        ("!state:alive", 5),
        ("kind:gateway", 2),
        ("@beta", 4),
        ("cpu>90", 1),
        ("cpu:-", 1),
        ("!cpu>0", 1),
        ("cpu>0 cpu<5", 3),
        ("stale:yes", 1),
        ("suspect:yes", 1),
        ("tag.zone=a", 3),
        ("tag.zone:*", 5),
        ("age>10s", 2),
        ("since>1h", 4),
        ("rtt:-", 2),
        ("rtt>10", 4),
        ("evidence:exited", 1),
        ("/broker\\.[07]/", 3),
        ("broker 77", 3),
        ("BROKER @alpha", 4),
    ],
)
def test_filter_selects_exactly_these(line: str, count: int) -> None:
    assert len(select(line)) == count


@pytest.mark.parametrize("column", [c.key for c in FLEET])
@pytest.mark.parametrize("sign", ["", "-"])
def test_every_column_sorts_and_unknown_comes_last(column: str, sign: str) -> None:
    rows = [*fleet(), dict.fromkeys(row("x.y.z")) | {"id": "ffff", "name": "zz"}]
    found = VIEWS["fleet"].select_rows(rows, parse_locator(f"sort:{sign}{column}"))
    reported = next(c for c in FLEET if c.key == column)
    known = [
        reported.value(item, 0.0) if reported.weight is None else reported.weight(item) for item in found
    ]
    cut = next((at for at, v in enumerate(known) if v is None or v == ""), len(known))
    assert all(v is None or v == "" for v in known[cut:])
    assert known[:cut] == sorted(known[:cut], reverse=sign == "-")


def test_states_are_sorted_by_severity() -> None:
    found = [item["state"] for item in VIEWS["fleet"].select_documents(fleet(), parse_locator("sort:state"))]
    assert [*dict.fromkeys(found)] == [
        "dead",
        "degraded",
        "draining",
        "updating",
        "alive",
        "joining",
    ]  # a console


def test_default_order_is_trouble_first_then_name() -> None:
    *hosts, own, other = VIEWS["fleet"].select_documents(fleet(), Locator("fleet"))
    states = [item["state"] for item in hosts]
    assert states[:4] == ["dead", "degraded", "draining", "updating"] and set(states[4:]) == {"alive"}
    assert own["kind"] == other["kind"] == "console"


def test_headless_table_is_the_view_without_a_screen() -> None:
    rows = VIEWS["fleet"].text_table(fleet(), parse_locator("fleet state:degraded"))
    newer = [{**fleet()[0], "failures": 0, "daemons": None, "load": 0.5, "uptime_ms": 60_000, "patches": 3}]
    titles = " ".join(VIEWS["fleet"].text_table(newer, parse_locator("fleet"))[0])
    assert (
        titles.startswith("NODE KIND STATE CPU MEM DISK RTT BUILD ADDRESS SEEN ")
        and "LOAD PATCHES UP" in titles
    )
    assert rows[0][0] == "NODE"
    assert len(rows) == 2
    assert rows[1][0] == "alpha.broker.77b1e9"
    assert "98%" in rows[1]
    reported = VIEWS["events"].text_table(events(), parse_locator("events dead"))
    assert len(reported) == 2 and "dead" in " ".join(reported[1])


@pytest.mark.parametrize("view", sorted(VIEWS))
def test_view_without_rows_prints_nothing(view: str) -> None:
    assert len(VIEWS[view].text_table([], parse_locator(view))) == 1


def test_services_is_a_second_name_of_the_daemons_view() -> None:
    assert parse_locator("services state:running").text() == parse_locator("daemons state:running").text()
    assert parse_locator("nginx services").view == "fleet"


@pytest.mark.parametrize(
    ("text", "terms"),
    [
        ("logs /page/12", [("word", "/page/12")]),
        ("logs /api/v1/?a=b 404", [("word", "/api/v1/?a=b"), ("word", "404")]),
        ("logs /health", [("word", "/health")]),
        ("logs /page/ 12", [("regex", "page"), ("word", "12")]),
        ("logs /no such/", [("regex", "no such")]),
        ("logs /a|b/c", [("regex", "a|b"), ("word", "c")]),
        ("logs /page/level:warn", [("regex", "page"), ("match", "warn")]),
        ("fleet /web/12", [("regex", "web"), ("word", "12")]),
    ],
)
def test_path_in_a_log_filter_is_literal_text(text: str, terms: list[tuple[str, str]]) -> None:
    locator = parse_locator(text)
    assert [(term.kind, term.value) for term in locator.terms] == terms
    assert parse_locator(locator.text()) == locator
