"""Two hosts with one key are reported, and a copy that starts beside the original is refused."""

import itertools
import shutil
from pathlib import Path

import msgspec
import pytest

from agent.mesh.network.duplicate_identity import REPORT_MAX_AGE_S, DuplicateIdentity, encode_process
from discovery.bounded_dict import DEFAULT_MAX_SIZE
from tests.fleet.harness import Fleet


def test_old_process_reporting_after_new_one_is_duplicate() -> None:
    reported: list[str] = []
    clock = [0.0]
    twins = DuplicateIdentity(reported.append, lambda: clock[0])
    for at_s, start, addr in ((0, 5, "a:1"), (10, 6, "a:1"), (20, 6, "a:1"), (30, 7, "b:1")):
        clock[0] = at_s
        twins.observe(9, encode_process("web1", addr, start))
    assert twins.problems() == reported == []  # it was restarted, and has moved
    twins.observe(9, encode_process("web2", "c:1", 6))
    twins.observe(9, encode_process("web1", "b:1", 7))
    assert len(reported) == 1 and reported[0].startswith("web1 at b:1 and web2 at c:1 have the same key")
    assert len(twins.problems()) == 1
    for nonsense in (b"", b"web1", msgspec.msgpack.encode(["web1", "a:1", "now"])):
        twins.observe(9, nonsense)
    clock[0] += REPORT_MAX_AGE_S
    assert twins.problems() == []


def test_finding_ends_within_two_report_lifetimes_after_one_host_has_stopped() -> None:
    clock = [0.0]
    twins = DuplicateIdentity(lambda text: None, lambda: clock[0])
    # The second host stops at 1 s. The next report of the first one reaches this member as late as it can still count.
    for at_s, start in ((0, 1), (1, 2), (REPORT_MAX_AGE_S, 1), (REPORT_MAX_AGE_S + 15, 1)):
        clock[0] = at_s
        twins.observe(9, encode_process("web1", f"b:{start}", start))
    clock[0] = 2 * REPORT_MAX_AGE_S - 1
    assert len(twins.problems()) == 1
    clock[0] = 2 * REPORT_MAX_AGE_S
    assert twins.problems() == []


def test_finding_that_members_pass_to_and_fro_still_ends() -> None:
    clock = [0.0]
    one, other = (DuplicateIdentity(lambda text: None, lambda: clock[0]) for _ in range(2))
    for start in (1, 2, 1):
        clock[0] += 1
        one.observe(9, encode_process("web1", f"b:{start}", start))
    clock[0] += REPORT_MAX_AGE_S - 1
    for nonsense in (b"", msgspec.msgpack.encode([(8, "x", -1e9)])):
        other.merge(nonsense)
    other.merge(one.findings())
    one.merge(other.findings())
    assert len(other.problems()) == 1 and other.problems() == one.problems()
    clock[0] += 1
    assert other.problems() == one.problems() == []


def test_duplicate_is_found_after_any_number_of_former_members() -> None:
    reported: list[str] = []
    twins = DuplicateIdentity(reported.append, itertools.count(step=0.001).__next__)
    for node in range(DEFAULT_MAX_SIZE):
        twins.observe(node, encode_process("runner", "a:1", 1))
    for start in (1, 2, 1):
        twins.observe(DEFAULT_MAX_SIZE, encode_process("web1", f"b:{start}", start))
    assert len(reported) == 1


@pytest.mark.real_time
def test_copy_of_running_node_is_refused_until_rekeyed(tmp_path: Path) -> None:
    with Fleet(tmp_path / "home") as fleet:
        fleet.init()
        original = fleet.agent("web1").start()
        original.wait("node.ready")
        shutil.copytree(fleet.home, tmp_path / "copy", ignore=shutil.ignore_patterns("run"))
        with Fleet(tmp_path / "copy") as copied:
            copy = copied.agent("web1").start()
            assert copy.wait_exit(60) == 2
            assert "already runs at 127.0.0.1:" in copy.lines[-1] and "qd rekey web1" in copy.lines[-1]
            assert fleet.qd("rekey", "web1").returncode == 1  # it runs
            original.stop()
            assert copy.start().wait_exit(60) == 2
            assert all(
                cure in copy.lines[-1] for cure in ("has run at 127.0.0.1:", "qd rekey web1", "qd deploy")
            )
            assert copied.qd("rekey", "web2").returncode == 2
            assert copied.qd("rekey", "web1").returncode == 0
            copy.start().wait("node.ready")


@pytest.mark.real_time
def test_command_for_twins_is_refused_with_both_addresses_by_each_agent(tmp_path: Path) -> None:
    with Fleet(tmp_path / "home") as fleet, Fleet(tmp_path / "copy") as copied:
        fleet.init()
        other, original = fleet.boot("web1", "web2")
        original.stop()
        shutil.copytree(fleet.home, copied.home, ignore=shutil.ignore_patterns("run"), dirs_exist_ok=True)
        copy = copied.agent("web2", "--join", fleet.addr(other)).start()
        copy.wait("node.ready")
        original.start().wait("node.ready")
        for agent in (other, original, copy):
            agent.wait("node.twins")
        for home, via in ((fleet, "web1"), (fleet, "web2"), (copied, "web2")):
            for words in (("run", "web2", "--", "true"), ("cordon", "web2")):
                refused = home.qd(words[0], "--via", via, "--yes", *words[1:])
                said = refused.stdout + refused.stderr
                assert refused.returncode and fleet.addr(original) in said and copied.addr(copy) in said, said
            assert home.qd("nodes", "--via", via).returncode == 0
        job = fleet.qd("run", "--via", "web1", "--yes", "--rolling", "web2", "--", "true")
        assert job.returncode and "have the same key" in job.stdout + job.stderr
        assert fleet.qd("run", "--via", "web1", "--yes", "web1", "--", "true").returncode == 0
