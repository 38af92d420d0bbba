"""Tests the batches of a job, and the text about its end."""

import random
from typing import Any

import pytest

from agent.protocol.lists.decode_row import decode_row
from agent.protocol.lists.jobs import ListedJob
from agent.protocol.ops.job_batches import batch_size, plan_batches, plan_in_order
from agent.views.lists.jobs import JobRow
from tui.model.ops.job_plan import has_ended, summary


@pytest.mark.parametrize(
    ("text", "hosts", "size"),
    [("1", 9, 1), ("2", 9, 2), ("20%", 10, 2), ("20%", 9, 1), ("1%", 9, 1), ("100%", 3, 3)],
)
def test_batch_is_a_number_or_a_share_rounded_down(text: str, hosts: int, size: int) -> None:
    assert batch_size(text, hosts) == size


@pytest.mark.parametrize("text", ["", "0", "0%", "-1", "two", "101%", "%", "1.5", "²"])
def test_other_batches_are_refused(text: str) -> None:
    with pytest.raises(ValueError, match=r"use a number|can't exceed"):
        batch_size(text, 5)


def test_hosts_keep_their_order_without_groups() -> None:
    assert plan_batches(list("abcde"), 2) == [["a", "b"], ["c", "d"], ["e"]]


@pytest.mark.parametrize("seed", range(100))
def test_plan_has_each_host_once_and_no_two_of_a_group_together(seed: int) -> None:
    chance = random.Random(seed)
    racks = {f"h{number}": chance.choice("abcd") for number in range(chance.randint(1, 30))}
    size = chance.randint(1, 5)
    batches = plan_batches(list(racks), size, racks.__getitem__)
    assert sorted(host for batch in batches for host in batch) == sorted(racks)
    for batch in batches:
        assert len(batch) <= size
        assert len({racks[host] for host in batch}) == len(batch)
    largest = max(list(racks.values()).count(rack) for rack in "abcd")
    assert len(batches) == max(largest, -(-len(racks) // size))


def test_no_host_overtakes_another_in_a_typed_order() -> None:
    batches = plan_in_order(["a1", "b1", "b2", "c1", "a2"], 2, lambda host: host[0])
    assert batches == [["a1", "b1"], ["b2", "c1"], ["a2"]]


def host(node: str, stage: str | None, **more: Any) -> dict[str, Any]:
    return {"node": node, "stage": stage, "reason": None, **more}


def test_summary_of_a_failed_job_says_how_to_go_on() -> None:
    hosts = [host("a", "done"), host("b", "failed", reason="exit 1"), host("c", None)]
    job = {"id": "X", "state": "failed", "reason": "b: exit 1", "hosts": hosts}
    assert summary(decode_row(ListedJob, job)) == [
        "job X failed",
        "  b failed: exit 1",
        "  done: a",
        "  not started: c",
        "  `qd jobs resume X --retry` tries b again",
        "  `qd jobs resume X` continues without b",
    ]


def test_summary_of_an_update_that_changed_no_image_ends_with_the_reason() -> None:
    reason = "nothing was updated; held back: shop/app: its files differ"
    hosts = [host(name, "done", reason=reason) for name in "ab"]
    hosts.append(host("c", "done", reason="nothing is pending"))
    job = {"id": "X", "state": "done", "hosts": hosts}
    assert summary(decode_row(ListedJob, job)) == ["job X done", f"  a, b: {reason}"]
    hosts.append(host("d", "done", images=["shop/app"]))
    assert summary(decode_row(ListedJob, job)) == ["job X done"]


def test_job_leads_to_its_hosts() -> None:
    job = JobRow({"id": "X", "state": "failed", "hosts": [host("a", "done"), host("b", "failed")]}, 0.0)
    assert job.link_target().text() == "fleet name=a,b"


def test_job_has_ended_when_no_host_is_at_work() -> None:
    assert not has_ended(decode_row(ListedJob, {"state": "running", "hosts": [host("a", None)]}))
    assert not has_ended(
        decode_row(ListedJob, {"state": "failed", "hosts": [host("a", "failed"), host("b", "check")]})
    )
    assert has_ended(
        decode_row(ListedJob, {"state": "cancelled", "hosts": [host("a", "done"), host("b", None)]})
    )
