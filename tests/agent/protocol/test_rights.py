"""The table of rights: the role that a login has on a host, and that the manual says what the table does."""

import re
from types import SimpleNamespace
from typing import Any

import pytest

from agent.protocol.ops.message import VERBS, role_suffices
from agent.protocol.rights import MEMBER, OBSERVE, OP, RIGHTS, quote_role
from discovery.member import MAX_ROLES
from tests.manual import page_with

METHODS = {
    **{
        name: (name,)
        for name in ("nodes", "node", "services", "events", "failures", "alerts", "changes", "history")
    },
    **{
        name: (name,)
        for name in ("jobs", "orders", "specs", "operators", "audit", "search", "chains", "tail")
    },
    "checks": ("checks",),
    "doctor": ("doctor",),
    "service": ("descriptions",),
    "ports": ("ports",),
    "timers": ("timers",),
    "deploy": ("greet", "join_keys"),
    "get": ("artifact", "fetch"),
    "logs": ("daemon_log", "service_log", "service_named", "log_cause"),
    "logs NODE/run:ID": ("job_output",),
    "images update": ("image_plan",),
    "reboot --dry-run": ("job_obstacles",),
    "top": ("processes", "own_processes", "usage", "own_usage", "logins", "own_logins"),
    "du": ("du", "own_du"),
    "incident": ("mask_secrets",),
    "ssh": ("connect", "sshd"),
    "reach": ("reach", "own_reach"),
    "config": ("config", "own_config"),
    "suggest": ("suggestions", "own_suggestions"),
    "alerts --test": ("test_alert",),
    "contacts": ("contacts",),
    "secrets": ("secrets",),
    "contacts test": ("test_contact", "own_test_contact"),
    "secrets set": ("secret_values", "keep_secret"),
}
"""The methods behind each command that signs nothing."""
OPS = {
    "reboot": "job",
    "patch": "job",
    "stop HOST/pid:N": "stop_process",
    "contacts add": "add_contact",
    "contacts remove": "remove_contact",
    "secrets set": "set_secret",
    "secrets remove": "remove_secret",
    "rotate-key": "rotate_key",
    "operators grant": "grant_operator",
    "operators revoke": "revoke_operator",
    "forget --stolen": "remove",
}
"""Commands whose op has another name."""


def table_in(head: str) -> list[list[list[str]]]:
    """Returns the words in backticks of each cell of a table."""
    text = page_with(f"\n| {head} |")
    lines = text[text.index(f"| {head} |") :].split("\n\n")[0].splitlines()[2:]
    return [[re.findall(r"`([^`]+)`", cell) for cell in line.strip("|").split("|")] for line in lines]


def test_access_page_gives_each_command_the_role_that_it_needs() -> None:
    documented = {command: role for (role,), _, commands in table_in("role") for command in commands}
    for command, role in documented.items():
        needed = {RIGHTS[name].role for name in METHODS.get(command, ()) if OP in RIGHTS[name].logins}
        assert (needed or {VERBS[OPS.get(command, command)].role}) == {role}, command
    above_observe = {
        name for name, right in RIGHTS.items() if OP in right.logins and right.role not in (None, OBSERVE)
    }
    assert above_observe <= {name for command in documented for name in METHODS.get(command, ())}


def test_access_page_lists_all_that_max_role_keeps_from_other_nodes() -> None:
    between_agents = {*METHODS["secrets set"], *METHODS["contacts test"]}
    documented = {
        name: set(ceilings)
        for _, commands, ceilings in table_in("on another host")
        for command in commands
        for name in METHODS[command]
        if MEMBER in RIGHTS[name].logins
    }
    assert documented == {
        name: {ceiling for ceiling in MAX_ROLES if not role_suffices(ceiling, right.max_role)}
        for name, right in RIGHTS.items()
        if MEMBER in right.logins and right.max_role != OBSERVE and name not in between_agents
    }


@pytest.mark.parametrize(
    ("kind", "role", "max_role", "here"),
    [
        ("op", "admin", "admin", "admin"),
        ("op", "admin", "operate", "operate"),
        ("op", "observe", "operate", "observe"),
        ("op", "append", "observe", "append"),
        ("mesh", "operate", "observe", "observe"),
        ("home", None, "operate", "operate"),
        ("member", None, "observe", "observe"),
        ("join", None, "admin", None),
    ],
)
def test_role_on_a_host_is_the_lower_of_the_logins_and_the_hosts(
    kind: str, role: str | None, max_role: str, here: str | None
) -> None:
    login: Any = SimpleNamespace(kind=kind, role=role)
    assert quote_role(login, max_role) == here
