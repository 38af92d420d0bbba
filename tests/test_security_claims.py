"""Maps each claim in the tables of docs/guides/security.md to the tests that show it.

A claim is a part of a "Can't" cell. To add one to the page, add it here with its test.
"""

import ast
import re

import pytest

from tests.manual import DOCS, ROOT, TEXTS

PAGE = TEXTS[DOCS / "guides/security.md"]

KEYS = "fleet/test_key_limits.py::"
OPERATOR_KEYS = "fleet/test_operator_keys.py::"
CONSOLE = "fleet/test_console_node.py::"
READ_ONLY = "fleet/test_read_only.py::"
LIAR = "sim/test_liar.py::"
RELAY = "agent/mesh/network/test_relay.py::"
TRUST = "fleet/test_meshes_trust.py::"

METHODS_BY_LOGIN = "agent/node/test_permissions.py::test_every_method_lets_in_whom_it_is_for_and_nobody_else"
OPS_BY_SIGNER = "agent/node/test_permissions.py::test_op_is_taken_from_whom_it_may_come_and_from_nobody_else"
ONLY_OPERATORS_SIGN = KEYS + "test_only_an_operator_key_signs_commands"
RELAYED_TRAFFIC = KEYS + "test_relay_can_neither_read_nor_modify_a_connection"
GOSSIP_TRAFFIC = KEYS + "test_gossip_shows_no_names"
GROUP_OBSERVES = (
    "agent/node/test_group_socket.py::test_user_of_the_host_may_look_without_a_key_and_nothing_else"
)
OBSERVER = "fleet/test_rights.py::test_observer_gets_no_log_and_no_command_line_and_is_told_the_missing_role"
RELAY_GRANTS_NOTHING = (
    "fleet/test_relay_between_meshes.py::test_any_host_relays_to_the_publisher_only_and_grants_no_rights"
)
RELAY_ONLY_TO_AGENTS = RELAY + "test_relay_to_address_of_another_server_refuses"
PING_TOKEN = KEYS + "test_ping_token_reports_only_its_heartbeat_and_reads_nothing"
CONSOLE_REFUSES = CONSOLE + "test_command_that_reaches_into_the_machine_is_refused"
LOGS_NOT_SEARCHED = "agent/rpc/logs/test_search_methods.py::test_node_that_shows_no_logs_does_not_search_them"
STOLEN_HOST = "fleet/test_stolen_host.py::test_online_host_and_nodes_from_its_copy_get_no_login_key_or_secret"
STOLEN_KEY = "fleet/test_stolen_key.py::test_stolen_signer_is_replaced_while_the_thief_runs_nodes"
KEY_ALONE = "fleet/test_membership.py::test_mesh_key_alone_gives_nothing_until_an_admin_admits_the_node"
FIRST_KEY_LIMITS = OPERATOR_KEYS + "test_first_key_has_the_listed_role_on_every_host"

CANNOT: dict[str, dict[str, list[str]]] = {
    "The `admin` role on a read-only host": {
        "Run a command, copy a file, start or stop a service, or connect to its sshd": [
            READ_ONLY + "test_command_that_changes_the_host_is_refused",
            READ_ONLY + "test_every_op_is_refused_or_is_classified_as_harmless",
        ],
        "Run a job such as a patch, reboot or image update": [
            READ_ONLY + "test_every_kind_of_job_is_refused"
        ],
        "Run a daemon, a command check": [READ_ONLY + "test_spec_skips_the_host_and_names_it"],
        "an alert's program": [
            "fleet/test_read_only_mesh.py::test_three_read_only_hosts_notify_once_of_each_fault_and_run_no_program"
        ],
        "Turn the mode off": [READ_ONLY + "test_host_accepts_changes_to_its_agent_and_stays_read_only"],
    },
    "No key": {
        "Log in": [KEYS + "test_unknown_key_cannot_log_in"],
        "pose as a member": [
            "fleet/test_impostors.py::test_server_at_a_seed_address_does_not_become_a_member"
        ],
        "read traffic": [
            RELAYED_TRAFFIC,
            GOSSIP_TRAFFIC,
            "discovery/test_seal.py::test_packet_of_another_key_is_unknown_key",
        ],
        "learn the names of hosts": [
            GOSSIP_TRAFFIC,
            RELAYED_TRAFFIC,
            "fleet/test_refusals.py::test_node_with_another_mesh_key_stays_outside",
        ],
    },
    "The keys that hosts share": {
        "Join the mesh, get a list, spec or secret": [KEY_ALONE],
        "log in as a node": [
            KEYS + "test_mesh_key_cannot_log_in_as_a_node",
            LIAR + "test_a_second_key_for_a_known_id_is_refused_and_counted",
        ],
        "send commands": [ONLY_OPERATORS_SIGN, METHODS_BY_LOGIN, RELAY_GRANTS_NOTHING],
        "Reach any other port": [
            METHODS_BY_LOGIN,
            RELAY + "test_relay_with_bad_target_refuses",
            RELAY_ONLY_TO_AGENTS,
        ],
        "impersonate another known mesh": [TRUST + "test_impostor_of_a_mesh_is_told_and_changes_nothing"],
        "list the nodes of a mesh that doesn't trust yours": [
            TRUST + "test_mesh_that_lists_nobody_shows_counts_until_it_lists_us",
            METHODS_BY_LOGIN,
        ],
    },
    "An unused invitation": {
        "Join twice": ["fleet/test_admission.py::test_two_joins_with_one_token_admit_only_one"],
        "Join after the inviting admin is revoked, or after the mesh key has been replaced": [
            OPERATOR_KEYS + "test_invitation_ends_with_its_authors_role_and_with_the_mesh_key"
        ],
        "add an operator": [
            "fleet/test_admission.py::test_invited_host_joins_and_its_node_finds_the_mesh",
            METHODS_BY_LOGIN,
        ],
    },
    "Membership of a host's `quarterdeck` group": {
        "Read logs, processes or operators' command lines": [GROUP_OBSERVES, METHODS_BY_LOGIN, OBSERVER],
        "send commands": [GROUP_OBSERVES, OPS_BY_SIGNER],
    },
    "Access to the `--metrics` port": {
        "See failure reasons, messages, URLs or log lines": [
            KEYS + "test_metrics_port_shows_no_reason_message_url_or_log_line"
        ],
        "Report another heartbeat": [PING_TOKEN],
        "change anything else": [PING_TOKEN, KEYS + "test_metrics_port_accepts_no_change_without_a_token"],
    },
    "An operator's key": {
        "Exceed that role": [OPS_BY_SIGNER, METHODS_BY_LOGIN, FIRST_KEY_LIMITS],
        "a host's `max_role`": [
            KEYS + "test_max_role_blocks_a_node_that_calls_the_host_directly",
            LOGS_NOT_SEARCHED,
            "fleet/test_rights.py::test_host_refuses_what_is_above_its_max_role",
            "fleet/test_rights.py::test_dead_host_at_observe_has_left_no_processes_and_takes_no_order",
        ],
        "command a mesh that doesn't list the key": [
            OPERATOR_KEYS + "test_joining_a_colleagues_mesh_gives_the_colleague_nothing_in_a_later_mesh"
        ],
        "Use the key after its `expiry-time`": [
            OPS_BY_SIGNER,
            "fleet/test_ops.py::test_expired_operator_is_refused",
            FIRST_KEY_LIMITS,
        ],
        "from an address outside `from=`": [OPS_BY_SIGNER],
    },
    "Root on a host": {
        "Send commands to other hosts": [
            ONLY_OPERATORS_SIGN,
            "stored/test_copied_keys.py::test_upgrade_disables_the_copied_keys_and_keeps_all_others",
        ],
        "read their logs, unless an operator's key is stored on the host": [
            "fleet/test_tickets.py::test_root_reads_only_its_own_host"
        ],
        "Read or modify the connections that it relays": [
            RELAYED_TRAFFIC,
            "discovery/links/test_dialer.py::test_dial_where_another_key_answers_is_refused_by_name",
        ],
        "use your role in another mesh": [RELAY_GRANTS_NOTHING],
        "Admit a host": [
            "agent/chain/admin/test_access_set.py::test_only_a_mesh_admin_admits",
            OPERATOR_KEYS + "test_join_refuses_an_inviter_whose_genesis_has_an_extra_key",
        ],
        "Declare a node dead while two other nodes are alive": [
            LIAR + "test_accusations_by_liars_never_kill_a_live_node",
            LIAR + "test_an_accusation_under_anothers_name_is_refused_and_counted",
        ],
    },
    "A stolen host or laptop": {
        "Join the mesh": [STOLEN_HOST, STOLEN_KEY],
        "log in to a host in any role": [
            STOLEN_HOST,
            "fleet/test_stolen_commands.py::test_copy_of_the_folder_can_use_every_command_before_and_none_afterwards",
        ],
        "obtain a new secret or mesh key from a host": [STOLEN_HOST, STOLEN_KEY],
        "Obtain a new secret from `qd`, if [an honest host responds](#how-qd-verifies-a-host)": [
            "fleet/test_verification.py::test_stolen_host_gets_no_secret_from_a_colleague",
            "fleet/test_verification.py::test_stolen_host_cannot_make_a_colleague_store_the_removal_of_the_others",
            "fleet/test_verification.py::test_mutual_revocations_stop_a_colleague_until_via_names_a_side",
        ],
    },
    "The `operate` role": {
        "Change tags so that the host gains a daemon, a command check, a check with `secrets`, or a patch window": [
            "fleet/test_node_tags.py::test_operate_role_cannot_bring_a_daemon_onto_a_host",
            "agent/spec/test_tag_rights.py::test_entry_counts_if_it_runs_programs_or_uses_secrets",
            "agent/operations/test_node_tags.py::test_concurrent_changes_cannot_match_a_selector_together",
        ],
    },
    "A role or a node in the console's mesh": {
        "Run a command or job": [CONSOLE_REFUSES],
        "copy a file": [CONSOLE_REFUSES],
        "start or stop a service": [CONSOLE_REFUSES],
        "Run a daemon, a check": [CONSOLE + "test_spec_runs_nothing_there_and_misses_nothing"],
        "an alert's program": [CONSOLE + "test_program_of_an_alert_is_not_run_even_without_another_node"],
        "Connect to your sshd": [CONSOLE + "test_connection_to_its_sshd_is_refused", RELAY_ONLY_TO_AGENTS],
        "open the console over ssh": [CONSOLE + "test_console_over_ssh_is_refused"],
        "read logs or processes": [CONSOLE_REFUSES, LOGS_NOT_SEARCHED],
    },
}
"""The claims of each "Can't" cell, by the start of the row's first cell."""


def rows_under(last_heading: str) -> list[list[str]]:
    """Returns the cells of each row in the page's tables whose last column has this heading."""
    rows = []
    for block in PAGE.split("\n\n"):
        heading, *lines = block.strip().splitlines()
        if heading.endswith(f"| {last_heading} |"):
            rows += [[cell.strip() for cell in line.strip("|").split("|")] for line in lines[1:]]
    return rows


def test_each_row_with_a_cannot_cell_has_one_entry() -> None:
    holders = [row[0] for row in rows_under("Can't")]
    entries = [[start for start in CANNOT if holder.startswith(start)] for holder in holders]
    assert sorted(entries) == sorted([start] for start in CANNOT), holders


@pytest.mark.parametrize("holder", CANNOT)
def test_claims_cover_the_whole_cell(holder: str) -> None:
    (rest,) = (row[-1] for row in rows_under("Can't") if row[0].startswith(holder))
    for claim in CANNOT[holder]:
        assert claim in rest, f"the page no longer claims: {claim}"
        rest = rest.replace(claim, "", 1)
    assert re.findall(r"\b(?!or\b)\w+", rest) == [], "this claim has no entry"


def test_each_claim_names_tests_that_exist() -> None:
    lists = [tests for claims in CANNOT.values() for tests in claims.values()]
    assert all(lists)
    for test in sorted({test for tests in lists for test in tests}):
        file, _, name = test.partition("::")
        module = ast.parse((ROOT / "tests" / file).read_text(encoding="utf-8"))
        assert name in {getattr(node, "name", None) for node in module.body}, test
