"""Tests how contacts become receivers, and which delivery results are kept."""

import asyncio
from unittest.mock import AsyncMock

import pytest

from agent.alerts.records.send_attempt import SendFailure
from agent.alerts.route.contact_results import ContactResult
from agent.alerts.route.receivers import Receiver, ReceiverProblem, Receivers
from agent.alerts.wiring.alert_manager import AlertManager
from agent.spec.alert_rules import AlertRule, ReceiverNeeds
from tests.agent.alerts.fake_cluster import Host, contact

URL = "json://127.0.0.1/secret"


@pytest.mark.parametrize(
    ("receiver", "contact_name", "log_name"),
    [
        (Receiver("a 2", URL), "a", "a 2"),
        (Receiver(URL, URL), None, "a URL in the spec"),
        (Receiver("run", program=("page",)), None, "run"),
    ],
)
def test_names_of_a_receiver_contain_no_url(receiver, contact_name, log_name):
    assert (receiver.contact_name, receiver.log_name) == (contact_name, log_name)


@pytest.mark.parametrize("scheme", ["JSONS", "xml", "form", "PagerDuty", "ntfy"])
def test_scheme_says_who_reads_the_notifications(scheme):
    receiver = Receiver("a", f"{scheme}://127.0.0.1")
    assert receiver.is_for_programs == (scheme != "ntfy")
    assert receiver.takes_digests == (scheme != "PagerDuty")


def test_unusable_contact_file_is_an_error_although_the_contact_is_stored(cluster):
    host = Host(cluster, 1)
    host.secrets.contacts = {name: contact(name) for name in "abcd"}
    host.secrets.value = lambda contact: None
    empty = host.write_contact("a", lines=0)
    empty.with_name("b").mkdir()
    empty.with_name("c").symlink_to("nowhere")
    assert [host.alerts.contacts.missing(ReceiverNeeds((name,))) for name in "abcd"] == [
        "contact a: its file has no URL",
        "contact b: not a regular file",
        "contact c: no such file or directory",
        "contact d: this node doesn't have its URL",
    ]
    assert host.alerts.contacts.readable_by_others() == []


def test_ban_applies_to_each_of_at_most_32_urls(cluster):
    host = Host(cluster, 1)
    host.write_contact("a", lines=33)
    assert [each.problem for each in Receivers(host.config, "ban").receivers_of("a")] == ["ban"] * 32


def test_program_is_missing_until_it_is_found(tmp_path, monkeypatch):
    find = AsyncMock(side_effect=[None, OSError(5, "I/O error"), "/bin/page"])
    monkeypatch.setattr("agent.alerts.route.receivers.find_program", find)
    contacts = Receivers(tmp_path)
    needs = ReceiverNeeds(program="page")
    asyncio.run(contacts.check_programs([needs, ReceiverNeeds()]))
    assert contacts.missing(needs) == "page: not an executable program"
    assert asyncio.run(contacts.missing_now(needs)) == "I/O error"
    asyncio.run(contacts.check_programs([needs]))
    assert contacts.missing(needs) == ""


def test_results_keep_the_start_of_a_failure_and_are_dropped_with_their_contact(cluster, monkeypatch):
    monkeypatch.setattr("agent.alerts.route.contact_results.steady_ms", iter(range(1, 9)).__next__)
    host = Host(cluster, 1)
    host.secrets.contacts = {name: contact(name) for name in "ab"}
    contacts = host.alerts.contacts
    for problem in (None, ReceiverProblem("first"), ReceiverProblem("second")):
        contacts.record(Receiver("a 1", contact="a"), problem)
    partial = ReceiverProblem(SendFailure("busy", done=("ann",)))
    contacts.record(Receiver("b", contact="b"), partial)
    assert contacts.result_of(contact("a")) == ContactResult(3, "second", 1, 2)
    assert contacts.result_of(contact("b")) == ContactResult(4, str(partial), 4)
    del host.secrets.contacts["a"]
    contacts.record(Receiver("b", contact="b"), None)
    assert contacts.result_of(contact("a")) == ContactResult()


@pytest.mark.parametrize(
    ("settings", "usable"),
    [
        ({}, [True, True]),
        ({"max_role": "operate"}, [False, False]),
        ({"restriction": "console"}, [True, False]),
    ],
)
def test_settings_of_a_node_limit_its_urls_and_programs(cluster, settings, usable):
    context = Host(cluster, 1).context
    vars(context.settings).update(settings)
    contacts = AlertManager(context, None, None, None, None, None, None, AsyncMock()).contacts
    rule = AlertRule(name="x", when="fleet", to=[URL], run=["page"])
    assert [not each.problem for each in contacts.receivers_for(rule)] == usable
    assert [
        not contacts.missing(needs) for needs in (ReceiverNeeds(), ReceiverNeeds(program="page"))
    ] == usable


def test_contact_that_is_replaced_has_only_its_new_url(cluster):
    host = Host(cluster, 1)
    for path in ("old", "new"):
        host.secrets.contacts = {"a": contact(path)}
        assert host.alerts.contacts.urls("a") == [f"json://127.0.0.1/{path}/n1"]
