"""Patch day on five real hosts: once it goes well, and once a package breaks a service."""

from collections.abc import Iterator

import pytest

from tests.hosts.conftest import network, operator  # noqa: F401
from tests.hosts.operator_machine import Operator
from tests.hosts.patch_lab import Lab, check_window, patch_lab, shop, versions
from tests.waiting import wait_until

pytestmark = [pytest.mark.soak, pytest.mark.timeout(1800)]

NAMES = tuple(f"web-{number}" for number in range(1, 6))


@pytest.fixture(scope="module")
def lab(operator: Operator) -> Iterator[Lab]:  # noqa: F811
    with patch_lab(operator, NAMES) as made:
        yield made


def test_window_patches_and_reboots_five_hosts_without_a_request_that_fails(lab: Lab) -> None:
    check_window(lab)


def test_package_that_breaks_a_service_harms_one_host_and_is_named(lab: Lab) -> None:
    for repository in lab.repositories:
        repository.add("shop", "3", shop("3", "/bin/sh -c 'sleep 2; exit 1'"))
        repository.publish()
    first, *others = lab.operator.ask("patch", *NAMES)
    assert "shop 2 → 3" in first["reason"] and {row["result"] for row in others} == {"not_tried"}
    assert [versions(host, "shop") for host in lab.hosts] == list("32222")
    (message,) = wait_until(lambda: lab.messages("job failed: patch on web-1"), "the message", 60)
    assert "shop 2 → 3" in message
