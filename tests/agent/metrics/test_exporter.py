"""Metrics in Prometheus' formats."""

import subprocess
from typing import Any

import pytest
from prometheus_client.openmetrics.parser import text_string_to_metric_families as parse_open
from prometheus_client.parser import text_string_to_metric_families as parse_plain

from agent.metrics.exporter import preferred_format, render_page
from agent.metrics.samples import build_samples
from agent.protocol.lists.nodes import ListedNode
from tests.needs import needs


def node(name: str, state: str = "alive", **more: Any) -> ListedNode:
    known = {"id": name, "name": name, "mesh": "alpha", "host": "vm", "kind": "compute", "state": state}
    return ListedNode.decode(
        {**known, "cpu": 0.5, "mem": None, "daemons": {"running": 1, "total": 2}, **more}, clean_text=False
    )


def samples_of(*args: Any, **more: Any) -> dict[str, dict[tuple[str, ...], float]]:
    return {figure.name: figure.values for figure in build_samples("alpha", *args, **more)}


def test_departed_node_is_down_until_it_is_forgotten() -> None:
    up = samples_of([node("a"), node("b", "dead"), node("c", "leaving"), node("d", "degraded")], [])[
        "quarterdeck_node_up"
    ]
    assert {labels[1]: value for labels, value in up.items()} == {"a": 1, "b": 0, "c": 0, "d": 1}


def test_unknown_value_is_omitted() -> None:
    found = samples_of([node("a")], [])
    assert found["quarterdeck_node_memory_ratio"] == {} and len(found["quarterdeck_node_cpu_ratio"]) == 1


def test_node_that_returned_with_new_key_counts_once_as_up() -> None:
    rows = [node("a", "dead", id="old"), node("a", id="new")]
    assert samples_of(rows, [])["quarterdeck_node_up"] == {("alpha", "a", "vm", "compute"): 1}


def test_daemon_samples_have_node_labels_and_missing_ones_do_not() -> None:
    daemons = [
        {"node_id": "a", "name": "web", "state": "running", "restarts": 2},
        {"node_id": "a", "name": "db", "state": "backing_off", "restarts": 5},
        {"node_id": "stranger", "name": "x", "state": "running"},
    ]
    found = samples_of([node("a")], daemons, [{"name": "redis", "wanted": 3, "placed": 1}])
    up = {labels[-1]: value for labels, value in found["quarterdeck_service_up"].items()}
    assert up == {"web": 1, "db": 0}
    assert found["quarterdeck_service_missing"] == {("alpha", "redis"): 2}


def test_firing_alerts_are_counted_by_node_and_separately_without_node() -> None:
    unknown = samples_of([node("a"), node("b")], [], unlisted={"b"})["quarterdeck_node_services_unknown"]
    assert {labels[1]: value for labels, value in unknown.items()} == {"a": 0, "b": 1}
    firing = samples_of([node("a"), node("b")], [], firing={"a": 2, None: 1})["quarterdeck_alerts_firing"]
    assert {labels[1]: value for labels, value in firing.items()} == {"a": 2, "b": 0, "": 1}


@needs("promtool")
@pytest.mark.parametrize(
    "accepted", ["", "*/*", "text/plain", "application/openmetrics-text,text/plain;q=0.3"]
)
def test_pages_have_prometheus_and_openmetrics_format(accepted: str) -> None:
    odd = node('a"\\\n', host="ü", daemons=None)
    daemons = [{"node_id": odd.id, "name": "web", "state": "running", "restarts": 2}]
    kind, page = render_page(
        build_samples("alpha", [odd, node("b")], daemons, [{"name": "x", "wanted": 1}]), accepted
    )
    assert ("openmetrics" in kind) == page.endswith(b"# EOF\n") == (accepted != "text/plain")
    if accepted != "text/plain":  # promtool reads counters in the plain format only
        assert list(parse_open(page.decode()))
        return
    done = subprocess.run(["promtool", "check", "metrics"], input=page, capture_output=True, timeout=60)
    assert (done.returncode, done.stdout, done.stderr) == (0, b"", b"")


OPEN, PLAIN = "application/openmetrics-text", "text/plain"


@pytest.mark.parametrize(
    ("accepted", "expected"),
    [
        ("", (OPEN, "1.0.0")),
        ("*/*", (OPEN, "1.0.0")),
        (f"{PLAIN};version=0.0.4", (PLAIN, "0.0.4")),
        (f"{PLAIN}; version=1.0.0; q=0.5", (PLAIN, "1.0.0")),
        (f"{OPEN}; version=0.0.1,{PLAIN};version=0.0.4;q=0.5,*/*;q=0.1", (OPEN, "0.0.1")),
        (f"{OPEN};version=1.0.0;escaping=allow-utf-8;q=0.5,{OPEN};version=0.0.1;q=0.4", (OPEN, "1.0.0")),
        (f"{PLAIN};q=0.9, {OPEN};q=0.1", (PLAIN, "0.0.4")),
        (f"{OPEN};version=7.0.0, {PLAIN};q=0.1", (PLAIN, "0.0.4")),
        (f"{OPEN};q=0, {PLAIN}", (PLAIN, "0.0.4")),
        ("text/html,application/xhtml+xml,application/xml;q=0.9,*/*;q=0.8", (PLAIN, "0.0.4")),
        ("application/json", (PLAIN, "0.0.4")),
    ],
)
def test_format_is_the_one_that_the_client_prefers(accepted: str, expected: tuple[str, str]) -> None:
    assert preferred_format(accepted) == expected


@pytest.mark.parametrize("accepted", [OPEN, PLAIN])
def test_restarts_are_a_counter(accepted: str) -> None:
    daemons = [{"node_id": "a", "name": "web", "state": "running", "restarts": 2}]
    kind, page = render_page(build_samples("alpha", [node("a")], daemons), accepted)
    assert kind.startswith(accepted)
    read = parse_open if accepted == OPEN else parse_plain
    found = {
        (family.type, sample.name): sample.value
        for family in read(page.decode())
        for sample in family.samples
    }
    assert found["counter", "quarterdeck_service_crash_restarts_total"] == 2
