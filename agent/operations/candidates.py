"""Describes the members of a mesh as candidates for the placement of daemons."""

from collections.abc import Mapping

from agent.spec.placement import Candidate, may_run
from agent.spec.resources import Capacity
from discovery.member import Member, Record

MIB = 1 << 20


def placement_facts(member: Member) -> tuple[object, ...]:
    """Returns the attributes of a member that affect placement, as a tuple for comparison."""
    record = member.record
    is_eligible = (
        member.present and may_run(member.state.word, record.maintenance) and not record.runs_no_programs
    )
    return (
        record.name,
        record.kind,
        record.tags,
        is_eligible,
        member.present,
        record.takes_no_work,
        record.workstation,
        record.keeps,
        record.millicores,
        record.memory_mib,
    )


def candidate_of(
    member: Member,
    eligible: bool,
    keeps: Mapping[int, frozenset[str]],
    runs: Mapping[int, frozenset[str]] = {},
    without_secrets: bool = False,
) -> Candidate:
    record = member.record
    return Candidate(
        id=record.id,
        name=record.name,
        kind=record.kind,
        tags=dict(record.tags),
        eligible=eligible and not record.runs_no_programs,
        cordoned=record.takes_no_work,
        workstation=record.workstation,
        keeps=keeps.get(record.id, frozenset()),
        capacity=capacity_of(record),
        runs=runs.get(record.id, frozenset()),
        lacks_secrets=without_secrets,
    )


def capacity_of(record: Record) -> Capacity:
    mib = record.memory_mib
    return Capacity(record.millicores, None if mib is None else mib * MIB)
