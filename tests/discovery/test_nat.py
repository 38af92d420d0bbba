"""Tests which members count as behind NAT, and which hosts are asked to relay to them."""

import msgspec
import pytest

from discovery.lifecycle import State
from discovery.member import Member, placeholder_member
from discovery.nat import is_across_nat, is_behind_nat, is_public, public_hosts

HOME, CAFE = bytes([192, 0, 2, 2]), bytes([192, 0, 2, 130])


def member(host: str, answers_at: str = "", outside: bytes = b"", kind: str = "compute") -> Member:
    found = placeholder_member(host.encode().ljust(32), "lab", "web", kind, [(host, 7420)], b"")
    found.record = msgspec.structs.replace(found.record, outside=outside)
    found.addr = (answers_at, 7420) if answers_at else None
    return found


def test_only_addresses_of_the_internet_are_public() -> None:
    private = "10.0.0.1 172.16.0.1 172.31.9.9 192.168.1.1 100.64.0.1 100.127.9.9 127.0.0.1 fd7a:115c::1 ::1"
    public = "101.0.0.1 172.15.0.1 172.32.0.1 100.63.0.1 100.128.0.1 198.51.100.13 2001:db8::1"
    assert [host for host in f"{private} {public}".split() if is_public(host)] == public.split()


@pytest.mark.parametrize(
    ("other", "behind", "across"),
    [
        (member("10.0.0.2", "10.0.0.2", HOME), True, False),
        (member("10.0.0.2", "", CAFE), True, True),
        (member("10.0.0.2", "192.0.2.130"), True, True),
        (member("10.0.0.2", "10.0.0.2"), False, False),
        (member("10.0.0.2", "2001:db8::1"), False, False),
        (member("198.51.100.13", "198.51.100.14"), False, False),
    ],
)
def test_nat_is_across_unless_both_are_behind_one_router(other: Member, behind: bool, across: bool) -> None:
    viewer = member("10.0.0.1", outside=HOME).record
    assert (is_behind_nat(other), is_across_nat(other, viewer)) == (behind, across)


def test_public_hosts_that_answer_without_nat_come_first() -> None:
    rented, cloud = member("198.51.100.13", "198.51.100.13"), member("10.1.0.4", "203.0.113.4", CAFE)
    silent, home = member("203.0.113.14"), member("10.0.0.2", "10.0.0.2", HOME)
    console = member("203.0.113.9", "203.0.113.9", kind="console")
    assert public_hosts([console, home, silent, cloud, rented]) == [rented, cloud, silent]


def test_public_hosts_leave_out_dead_members_and_workstations() -> None:
    dead, laptop = member("198.51.100.13"), member("198.51.100.14")
    dead.state = State.DEAD
    laptop.record = msgspec.structs.replace(laptop.record, workstation=True)
    assert not public_hosts([dead, laptop])


def test_nat_that_nobody_reports_is_across_and_needs_a_private_ipv4_address() -> None:
    assert is_across_nat(member("10.0.0.2", "192.0.2.130"), member("10.0.0.1").record)
    assert not is_behind_nat(member("fd00::2", "192.0.2.130"))
