"""Every list, view, verb and console action has a row in `tests/hosts/second_mesh_table.py`. Needs no hosts."""

from agent.protocol.lists import LISTS
from agent.protocol.ops.message import VERBS
from agent.views.registry import VIEWS
from tests.hosts.second_mesh_table import ACTIONS, READS, SUBSET, TESTED_BY_POWER_CUT
from tui.console import keymap


def test_each_list_has_a_command() -> None:
    covered = {read.name for read in READS if read.command}
    assert set(LISTS) - covered == set()


def test_each_view_is_opened() -> None:
    covered = {read.locator.split()[0] for read in READS if read.locator}
    assert set(VIEWS) - covered == set()


def test_each_verb_has_a_command() -> None:
    covered = {verb for action in ACTIONS if action.command for verb in (action.verb, *action.also_sends)}
    # `qd deploy` and the holder of a token sign these, outside the table's commands.
    membership_verbs = {"admit", "join", "claim_name"}
    other_version_verbs = {"lock_out", "finish_lock_out"}
    assert set(VERBS) - covered - membership_verbs - other_version_verbs == TESTED_BY_POWER_CUT


def test_each_console_key_with_a_verb_is_pressed() -> None:
    keys = {action.id for action in keymap.ACTIONS if action.verb}
    keys.remove("images_rollback")  # needs a registry, and is sent by the same code as `images_update`
    keys.remove("op_job_retry")  # sent by the same code as `op_job_resume`
    assert keys - {action.key for action in ACTIONS} == set()


def test_subset_names_existing_rows() -> None:
    assert SUBSET - {row.name for row in (*READS, *ACTIONS)} == set()
