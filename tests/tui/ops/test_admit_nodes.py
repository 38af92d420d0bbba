"""Tests which nodes the access records show as never having held all secrets."""

import pytest

from agent.chain.admin.access_record import signed_record
from discovery.identity import id_text
from tests.agent.chain.chain_records import MESH, NODES, NOW_MS, OPS1, access_of
from tui.ops.admit_nodes import never_with_secrets

HOST, OTHER = NODES[:2]
WITHOUT = {"pub": HOST.pub, "name": "rented", "secrets": False}


@pytest.mark.parametrize(
    ("admissions", "has_held"),
    [
        pytest.param([WITHOUT], False, id="never"),
        pytest.param([WITHOUT, {"pub": OTHER.pub, "name": "web", "secrets": True}], False, id="other-host"),
        pytest.param([WITHOUT | {"secrets": True}, WITHOUT], True, id="converted"),
        pytest.param([WITHOUT | {"secrets": None}, WITHOUT], True, id="inherited-and-signed"),
        pytest.param([WITHOUT | {"had_secrets": True}], True, id="inherited"),
        pytest.param([WITHOUT | {"pub": OTHER.pub, "secrets": True}, WITHOUT], True, id="earlier-key"),
        pytest.param([WITHOUT | {"name": "old", "secrets": True}, WITHOUT], True, id="earlier-name"),
    ],
)
def test_removed_host_counts_only_if_it_never_had_the_right(admissions: list[dict], has_held: bool) -> None:
    records = [
        signed_record(OPS1, "admit", MESH, {"nodes": [node]}, NOW_MS + number)
        for number, node in enumerate(admissions)
    ]
    records.append(signed_record(OPS1, "remove", MESH, {"nodes": [id_text(HOST.id)]}, NOW_MS + 10))
    merge = access_of().merged(records)

    assert not merge.refused
    assert (id_text(HOST.id) not in never_with_secrets(merge.access)) is has_held
