"""Tests of the choice between a host's system service and a user's agent."""

from typing import Any

import pytest

from tui.deploy.hosts.service_choice import Request, means_system


@pytest.mark.parametrize(
    ("login", "there", "asked", "system"),
    [
        ("root", "", "user_service", True),
        ("sudo", "", "", True),
        ("sudo", "", "user_service", False),
        ("sudo_asks", "", "", False),
        ("sudo_asks", "", "has_password", True),
        ("sudo_asks", "", "has_password user_service", False),
        ("", "", "has_password", False),
        ("sudo", "user", "", False),
        ("sudo_asks", "user", "has_password", False),
        ("sudo_asks", "user", "has_password removes", False),
        ("sudo", "user system", "", True),
        ("sudo_asks", "user system", "has_password", False),
        ("sudo_asks", "system", "", True),
        ("sudo", "system", "user_service", True),
        ("", "system", "has_password", False),
        ("sudo_asks", "system other_mesh", "", False),
        ("sudo_asks", "system no_record", "", True),
        ("sudo_asks", "system", "removes", True),
        ("sudo_asks", "", "has_password removes", False),
        ("sudo", "user system", "user_service", False),
        ("sudo", "", "removes", True),
        ("sudo_asks", "python", "removes", True),
        ("sudo_asks", "system other_mesh", "removes", True),
        ("sudo_asks", "system other_mesh", "any_mesh", True),
        ("sudo", "user shared_home", "", True),
        ("sudo", "user shared_home", "removes", False),
    ],
)
def test_host_keeps_its_service_and_a_new_one_gets_the_systems_if_it_can(
    login: str, there: str, asked: str, system: bool
) -> None:
    record = {"mesh": "other" if "other_mesh" in there else "lab"}
    facts: Any = {
        **{key: key == login for key in ("root", "sudo", "sudo_asks")},
        "installed": {key: key in there for key in ("system", "user")},
        "deployed": {"system": record if "system" in there and "no_record" not in there else None},
        "pythons": {"system": ["3.15.1-a"] if "python" in there else []},
        "home_of": "web-2" if "shared_home" in there else "",
    }
    options = dict.fromkeys(asked.split(), True)
    meshes = [] if options.pop("any_mesh", False) else ["lab"]
    assert means_system(facts, Request(meshes, **options)) == system
