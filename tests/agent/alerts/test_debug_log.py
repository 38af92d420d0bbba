"""The debug log says why an alert was or wasn't sent, once per decision and without URLs."""

import logging

import pytest
from msgspec.structs import replace

from agent.alerts.deliver.notifiers import as_receiver_problem
from discovery.identity import id_text
from tests.agent.alerts.one_sender import NO_ROUTE, Mesh, rule

DOWN = rule("down", "fleet state:dead")
URL = "json://127.0.0.1/marked-secret"


@pytest.fixture(autouse=True)
def debug_level(caplog):
    caplog.set_level(logging.DEBUG, "agent.alerts")


def test_delivery_and_suppressed_duplicate_are_each_logged_once(caplog):
    mesh = Mesh(DOWN + rule("also", "fleet state:dead"))
    mesh.change("dead", 2)
    mesh.run(30)
    assert caplog.text.count("(down) to a: firing notification delivered") == 1
    assert caplog.text.count("(also) to a: held: another alert has reported its cause") == 1
    caplog.clear()
    mesh.run(30)
    assert caplog.messages == []


def test_muted_alert_logs_the_reason(caplog):
    mesh = Mesh(DOWN)
    mesh.planned.add(id_text(2))
    mesh.change("dead", 2)
    assert mesh.titles() == []
    assert caplog.text.count("held: muted by planned work on n2") == 1


def test_failed_delivery_is_logged_without_the_url(caplog):
    mesh = Mesh(DOWN)
    mesh.tracker.set_rules([replace(each, to=[URL]) for each in mesh.rules], mesh.now)
    mesh.failing[URL] = NO_ROUTE
    mesh.change("dead", 2)
    mesh.run(20)
    assert "to a URL in the spec: firing notification failed" in caplog.text
    assert "marked-secret" not in caplog.text


def test_bug_while_sending_logs_a_stack_trace_without_the_url(caplog):
    try:
        raise KeyError(URL)
    except KeyError as error:
        assert str(as_receiver_problem(error)) == "KeyError"
    assert "raise KeyError(URL)" in caplog.text
    assert "marked-secret" not in caplog.text
