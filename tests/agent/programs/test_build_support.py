"""A spec that some live node's build can't read is refused, and the nodes are named."""

from __future__ import annotations

import asyncio
import subprocess
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast
from unittest.mock import AsyncMock

import pytest

from agent.core.restrictions import Effect
from agent.programs.build_support import BuildSupport, reads_spec
from agent.spec.compat import unsupported_keys
from agent.spec.compat_0_4 import COLUMNS, VALUES
from agent.spec.parser import read_spec
from discovery.errors import Refused, Unreachable
from discovery.identity import id_text
from discovery.sshkey import blob_of
from discovery.sshsig import SignerKey
from tests.agent.mesh.federation.fanouts import FanoutOver
from tests.needs import need
from tests.refusals import refusal_code

PLAIN = '[[daemon]]\nname = "web"\ncommand = ["web"]\non = "kind=compute,tag.zone=a"\n[[chain]]\nname = "c"\n'


@pytest.mark.parametrize(
    ("text", "what"),
    [
        (PLAIN, None),
        ("daemon = []", None),
        (PLAIN + '[[alert]]\nname = "down"\nwhen = "fleet"\n', "[[alert]]"),
        ('[[daemon]]\nname = "web"\nunit = "nginx.service"\n', "`unit` of a daemon"),
        ('[[daemon]]\nname = "web"\nhealth = { udp = "1" }\n', "`health.udp` of a daemon"),
        ('[[daemon]]\nname = "web"\ncommand = ["sh", "-c", ""]\n', "an empty argument"),
        ('[[daemon]]\nname = "web"\ncommand = ["a"]\non = "node=a,b"\n', "several values"),
        (PLAIN + 'keep_for = "7d"\n', None),
        (PLAIN + "keep_for = 600\n", "`keep_for`"),
        (PLAIN + 'keep_bytes = "64MB"\n', "the size 64MB"),
        ("\ufeff" + PLAIN, "byte-order mark"),
    ],
)
def test_spec_keys_that_version_0_1_0_cannot_read_are_named(text: str, what: str | None) -> None:
    found = unsupported_keys(text)
    assert found is None if what is None else found is not None and what in found


def test_nodes_that_cannot_read_a_spec_are_named_and_silent_ones_are_skipped() -> None:
    def member(name: str) -> Any:
        return SimpleNamespace(present=True, record=SimpleNamespace(name=name, is_host=name != "older"))

    members = {name: member(name) for name in ("new", "released", "older", "silent")}

    async def call(target: Any, method: str, params) -> Any:
        match target.record.name:
            case "released":
                raise Refused("unknown_method", "no such method")
            case "silent":
                raise Unreachable("no answer")
            case name:
                return {"why": "no key" if name == "older" else None}

    old_builds = BuildSupport(cast(Any, None), FanoutOver(list(members.values()), call), cast(Any, None))
    asyncio.run(old_builds.require_spec_readable(PLAIN.encode()))
    with pytest.raises(Refused, match="older, released run an older version") as refused:
        asyncio.run(old_builds.require_spec_readable((PLAIN + '[[alert]]\nname = "down"\n').encode()))
    assert refused.value.code == "old_build" and "a workstation with `qd update older`" in str(refused.value)


@pytest.mark.parametrize(
    "text", ["[[Host]]", "route = []", "[[check]]\nenabled = true", "[[alert]]\nseverity = 'warning'"]
)
def test_keys_of_0_6_are_refused_even_if_the_old_host_does_not_respond(text: str) -> None:
    record = SimpleNamespace(id=1, name="old", is_host=True, level=5, back_within_s=180, fresh=False)
    member = SimpleNamespace(id=1, present=True, record=record)

    async def call(target, method, params):
        raise Unreachable("no answer")

    swim = SimpleNamespace(members={1: member}, local=None)
    support = BuildSupport(swim, FanoutOver([member], call), None)
    with pytest.raises(Refused, match="old runs an older version") as refused:
        asyncio.run(support.require_spec_readable(text.encode()))
    assert refused.value.code == "old_build"


def test_certificate_bound_to_an_address_is_refused_while_a_node_runs_version_0_1_0(tmp_path: Path) -> None:
    """Version 0.1.0 checks each record for an address, and would treat records as void that count elsewhere."""
    need("ssh-keygen")

    def run(*words: str) -> None:
        subprocess.run(["ssh-keygen", "-q", *words], cwd=tmp_path, check=True)

    def signer(*options: str) -> SignerKey:
        run("-s", "ca", "-I", "ops1", "-n", "op", *options, "key.pub")
        blob = blob_of((tmp_path / "key-cert.pub").read_text())
        return SignerKey("", blob, b"", "", None)

    for name in ("ca", "key"):
        run("-t", "ed25519", "-N", "", "-f", name)
    bound, free = signer("-O", "source-address=10.0.0.0/8"), signer()

    members = [
        SimpleNamespace(record=SimpleNamespace(name=name, level=level, back_within_s=None, fresh=None))
        for name, level in (("released", 0), ("new", 4))
    ]
    old_builds = BuildSupport(cast(Any, None), FanoutOver(members, cast(Any, None)), cast(Any, None))
    old_builds.require_certificate_support(free)
    with pytest.raises(Refused, match="released runs an older version") as refused:
        old_builds.require_certificate_support(bound)
    assert refused.value.code == "old_build"
    del members[0]
    old_builds.require_certificate_support(bound)


def test_nodes_that_know_neither_orders_nor_the_role_append_are_named() -> None:
    def record(node: int, name: str, back_within_s: int | None, kind: str = "compute") -> Any:
        return SimpleNamespace(
            id=node, name=name, back_within_s=back_within_s, kind=kind, level=0, fresh=True
        )

    here = {1: record(1, "web-1", 180), 2: record(2, "ops", None, "console")}
    away = {3: record(3, "web-3", 180), 4: record(4, "web-4", None)}
    entries = {node: SimpleNamespace(record=found) for node, found in away.items()}
    members = {node: SimpleNamespace(present=True, record=found) for node, found in here.items()}
    inventory = SimpleNamespace(entry=entries.get, away=lambda: list(entries.values()))
    support = BuildSupport(cast(Any, SimpleNamespace(members=members)), cast(Any, None), cast(Any, inventory))
    for node in (3, 5):
        support.require_orders_support(node)
    support.require_append_role_support(instead=False)
    for refuse in (
        lambda: support.require_orders_support(4),
        lambda: support.require_append_role_support(instead=True),
    ):
        with pytest.raises(Refused, match=r"^web-4\b") as refused:
            refuse()
        assert refused.value.code == "old_build"
    members[6] = SimpleNamespace(present=True, record=record(6, "web-6", None))
    with pytest.raises(Refused, match=r"^web-6 runs "):
        support.require_append_role_support(instead=False)


def test_reads_spec_answers_with_the_reason_or_none() -> None:
    link: Any = None
    assert asyncio.run(reads_spec(link, {"content": PLAIN.encode()})) == {"why": None}
    assert asyncio.run(reads_spec(link, {"content": b'[[nonsense]]\nname = "x"\n'}))["why"]


@pytest.mark.parametrize(
    ("text", "part"),
    [
        ('[[alert]]\nname = "a"\nwhen = "disks free<10G state:f,ok 10GB"', None),
        ('[[check]]\nname = "c"\nheartbeat = "0 3 1-5 JAN SUN-SAT"', None),
        ('[[alert]]\nname = "a"\nwhen = "disks free<10GB"', "the size 10GB in `when`"),
        ('[[alert]]\nname = "a"\nwhen = "hardware"', "the view hardware"),
        ('[[alert]]\nname = "a"\nwhen = "disks used > 90"', "the column used"),
        ('[[alert]]\nname = "a"\nwhen = "disks state:full,hang"', "state:hang"),
        ('[[check]]\nname = "c"\nheartbeat = "0 3 * * sunday"', 'the schedule "0 3 * * sunday"'),
    ],
)
def test_what_came_after_0_4_0_is_refused_while_a_host_runs_that(
    text: str, part: str | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Here that version also lacks a view, a column and a state."""
    monkeypatch.delitem(COLUMNS, "hardware")
    monkeypatch.setitem(COLUMNS, "disks", "free state")
    monkeypatch.setitem(VALUES, ("disks", "state"), "full ok")
    host = SimpleNamespace(id=1, name="web-1", is_host=True, level=4, back_within_s=0, fresh=True)
    member = SimpleNamespace(id=1, present=True, record=host)
    swim = SimpleNamespace(members={1: member}, local=None)
    support = BuildSupport(cast(Any, swim), FanoutOver([member], cast(Any, None)), cast(Any, None))
    if part is not None:
        with pytest.raises(Refused, match=r"^web-1 runs an older version") as refused:
            support.require_spec_compatible(read_spec(text))
        assert refused.value.code == "old_build" and part in str(refused.value)
        host.level = 5
    support.require_spec_compatible(read_spec(text))


def test_alert_on_a_compose_project_is_refused_while_a_host_runs_0_5() -> None:
    host = SimpleNamespace(id=1, name="web-1", is_host=True, level=5, back_within_s=0, fresh=True)
    member = SimpleNamespace(id=1, present=True, record=host)
    swim = SimpleNamespace(members={1: member}, local=None)
    support = BuildSupport(cast(Any, swim), FanoutOver([member], cast(Any, None)), cast(Any, None))
    spec = read_spec('[[alert]]\nname = "shop"\nwhen = "services project:shop state:failed"\n')
    with pytest.raises(Refused, match="the column project"):
        support.require_spec_compatible(spec)
    host.level = 6
    support.require_spec_compatible(spec)


@pytest.mark.parametrize(
    ("max_role", "restriction", "code"),
    [("admin", "", None), ("operate", "", "max_role"), ("admin", "console", "console")],
)
def test_job_is_refused_for_a_limited_node_whether_local_present_or_away(max_role, restriction, code) -> None:
    known = SimpleNamespace(
        id=1, record=SimpleNamespace(name="web", max_role=max_role, restriction=restriction)
    )
    support = BuildSupport(
        SimpleNamespace(local=known, members={2: known}), None, SimpleNamespace(entry={3: known}.get)
    )
    for node in (1, 2, 3):
        assert refusal_code(support.require_node_allows, node, "admin", "a job", Effect.RUN_PROGRAMS) == code


@pytest.mark.parametrize(("waiting", "code"), [("k3f9", None), ("other", "too_late"), (None, "no_answer")])
def test_spec_is_confirmed_only_if_every_host_still_waits_for_that(waiting, code) -> None:
    member = SimpleNamespace(id=2)
    given = [(member, {"rows": [{"id": waiting, "op": "apply"}]})] if waiting else []
    responses = SimpleNamespace(received=given, missing=SimpleNamespace(old=set()))
    fanout = SimpleNamespace(live_members=lambda: [member], call_all=AsyncMock(return_value=responses))
    assert (
        refusal_code(BuildSupport(None, fanout, None).require_trial_active, "k3f9", {id_text(2): "web"})
        == code
    )
