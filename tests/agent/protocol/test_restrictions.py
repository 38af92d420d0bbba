"""Every op, method and table of the spec is classified by its effect on a node's machine.

A new one fails here until it has an effect in `agent.protocol.restrictions`, or is listed below as having none.
"""

import pytest

from agent.protocol.ops.message import VERBS
from agent.protocol.restrictions import (
    CONSOLE,
    METHOD_EFFECTS,
    RESTRICTIONS,
    VERB_EFFECTS,
    Effect,
    allows,
    require_allowed,
)
from agent.protocol.rights import RIGHTS
from agent.spec.spec_file import FleetSpec
from discovery.errors import Refused

VERBS_WITHOUT_EFFECT = {
    "change only the agent's own state": """kill drain resume cordon uncordon maintenance_enter maintenance_exit tag
        clear_avoid drop_replicas invalidate_placement put append invite""",
    "restarts the agent with the code and the `update_command` of its own machine": "update",
    "act only on what the node has accepted earlier": "restart_daemons confirm",
    "are only recorded by their target; each node decides for itself what it does about them": """order withdraw_order
        forget forget_mesh ack silence job job_pause job_resume job_cancel rotate_key apply set_secret remove_secret
        add_contact remove_contact grant_operator revoke_operator lock_out finish_lock_out admit remove join claim_name""",
}
METHODS_WITHOUT_EFFECT = {
    "carry a signed op, whose verb decides": """hello challenge known_keys op run run_resume copy confirm_change
        artifact_put""",
    "collect the responses of nodes, each of which decides for itself": """alerts chains changes checks config contacts
        daemons defects disks du failures hardware images jobs operators orders patches processes reach search secrets
        services specs suggestions unconfirmed unwatched usage test_contact ping_port ports timers logins descriptions""",
    "report states and metrics": """nodes node last meshes resolve doctor keys spec spec_text holders events follow
        watch others_events audit past history unsendable alert_rules service_named mask_secrets
        service_history own_service_history job_obstacles
        own_alerts own_chains own_changes own_checks own_config own_contacts own_daemons own_defects own_disks
        own_events own_failures own_hardware own_history own_past own_patches own_ping_port own_refusals own_services
        own_unconfirmed own_unsendable own_unwatched own_usage own_waiting own_kept_out own_operators own_images
        own_ports own_timers own_logins own_descriptions""",
    "leave out the part that the node refuses": "own_search test_alert own_test_contact probe_checks",
    "read folder sizes or probe an address, for the role `operate`": "own_du own_reach own_suggestions",
    "quote one line about a failure": "log_cause",
    "is only for the machine's own user": "self_test",
    "use only the node's state folder": """tail artifact pulls blob blob_list blob_suspect fetch fetch_list
        fetch_suspect chain_vectors chain_pull chain_push chain_trace chain_latest holdings holdings_changed place
        evict confirm migrate keep_copies kept_copy snapshot newest_snapshot offer_snapshot secret_values keep_secret
        check_news kept_checks job_lacks""",
    "keep the mesh connected": """push_pull gossip by_relay echo keyring watched_meshes machine inventory ages
        connect_back relay arrive directory backbone_push_pull knock admission join greet own_greet
        access spread_access unsigned_nodes inviter join_keys joined_access""",
}
SPEC_TABLES = {
    "daemon": Effect.RUN_PROGRAMS,
    "alert": Effect.RUN_PROGRAMS,
    "patch": Effect.RUN_PROGRAMS,
    "check": Effect.RUN_PROGRAMS,
    **dict.fromkeys(("chain", "artifact", "host", "route", "silence")),
}
"""tests/fleet/test_console_node.py applies each table that has an effect."""


def names_in(groups: dict[str, str]) -> list[str]:
    return [name for names in groups.values() for name in names.split()]


def test_every_op_is_classified_once() -> None:
    assert sorted([*VERB_EFFECTS, *names_in(VERBS_WITHOUT_EFFECT)]) == sorted(VERBS)


def test_every_method_is_classified_once() -> None:
    assert sorted([*METHOD_EFFECTS, *names_in(METHODS_WITHOUT_EFFECT)]) == sorted(RIGHTS)


def test_every_table_of_the_spec_is_classified() -> None:
    assert SPEC_TABLES.keys() == set(FleetSpec.__struct_fields__)


def test_op_with_an_effect_cannot_be_queued() -> None:
    """A node obeys an order without checking its restriction."""
    assert [verb for verb in VERB_EFFECTS if VERBS[verb].can_be_queued] == []


def test_every_restriction_refuses_programs() -> None:
    assert not any(allows(name, Effect.RUN_PROGRAMS) for name in RESTRICTIONS)


@pytest.mark.parametrize("effect", Effect)
def test_console_refuses_every_effect_and_other_nodes_none(effect: Effect) -> None:
    with pytest.raises(
        Refused, match=f"desk is the node of an operator's console, and doesn't {effect.value}"
    ):
        require_allowed("desk", CONSOLE, effect)
    require_allowed("web-1", "", effect)
    assert allows("of a newer version", effect)
