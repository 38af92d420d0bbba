"""Looks at what a job must leave as well as it was: the services of this host, daemons on all nodes, checks, and the hosts
that are done."""

from __future__ import annotations

import asyncio
import contextlib
import os
from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence

import msgspec

from agent.checks.check_manager import CheckManager
from agent.core.lists.checks import NO_KEEPER
from agent.core.lists.daemons import DAEMONS
from agent.core.lists.services import SERVICES, ListedService
from agent.host.services.failing import CALM_MS
from agent.host.services.host_services import HostServices
from agent.host.services.listening_ports import ListeningPorts, Ports
from agent.host.services.process_table import Process, process_tree, scan_processes
from agent.host.services.systemd_dbus import find_buses, open_systemd
from agent.host.services.unit_details import waits_at_its_socket
from agent.jobs.as_before import NAMES_MAX, WELL, Lack, SeenService, find_lacks, has_settled, unsettled_text
from agent.jobs.round_state import RoundState
from agent.mesh.federation.fanout import Answers, Fanout
from agent.process.event_log import wall_ms
from discovery.errors import Refused, Unreachable
from discovery.identity import id_text

COUNT_S = 3.0
"""Time for a node to list its daemons."""
JUDGE_S = 10.0
"""Time for a host to look at its services."""
STARTED_BY_A_LOOK = "unit:podman.service"
"""Listing the containers starts it, and it ends soon after. Its containers don't depend on it."""
NO_PORTS = Ports(frozenset(), frozenset())


class JobHealth:
    """Notes what is well before a host's turn, and finds what lacks later."""

    def __init__(
        self, services: HostServices, checks: CheckManager, fanout: Fanout, name_of: Callable[[int], str]
    ) -> None:
        self._services = services
        self._checks = checks
        self._fanout = fanout
        self._name_of = name_of

    async def note_before(self, state: RoundState, batch: Collection[str]) -> list[Lack]:
        """Writes into the state what runs steadily now, or returns the sources that keep it from knowing that. `batch`: the
        hosts that work at the same time."""
        seen, silent = await self._look()
        if silent:
            return silent
        well = [each for each in seen if each.enabled and each.is_well and not each.is_unsteady]
        daemons = [each.name for each in well if each.kind == "daemon"]
        answers = await self._ask_daemons(batch) if daemons else Answers()
        if answers.missing.silent:
            return [Lack(name, "not answering") for name in sorted(answers.missing.silent)]
        if (checks := await self._checks.up_urls()) is None:
            return [Lack("checks", f"not read ({NO_KEEPER})")]
        elsewhere = _count_daemons(answers, 0, None, CALM_MS)
        state.daemons = {name: elsewhere[name] for name in daemons}
        state.ports = {each.key: sorted(each.own_ports) for each in well if each.own_ports}
        state.checks = checks
        state.by_hand = sorted(each.name for each in seen if each.by_hand)
        state.services = sorted(each.key for each in well if each.kind != "daemon")
        return []

    async def lacks_here(self, state: RoundState, settle_ms: int) -> list[Lack]:
        """Returns what the services and daemons of this host lack."""
        seen, silent = await self._look()
        return silent or await _lacks_of(state, seen, settle_ms)

    async def lacks(self, state: RoundState, settle_ms: int, batch: Collection[str]) -> list[Lack]:
        """Returns the same, and the daemons that fewer nodes run well than before. A daemon may have moved."""
        seen, silent = await self._look()
        if silent:
            return silent
        found = await _lacks_of(state, seen, settle_ms)
        here = {each.name for each in seen if each.kind == "daemon" and each.enabled and each.is_well}
        named = {lack.name for lack in found}
        for since_ms, what in ((0, "not running as before"), (settle_ms, unsettled_text(settle_ms))):
            if not state.daemons.keys() - named:
                break
            elsewhere = _count_daemons(await self._ask_daemons(batch), since_ms, _turn_ms(state))
            for name, before in state.daemons.items():
                if name not in named and (name in here) + elsewhere[name] < 1 + before:
                    found.append(Lack(name, what, settling=since_ms > 0))
                    named.add(name)
        return found

    def adopted_units(self) -> list[str]:
        return self._services.adopted_units()

    async def failing_checks(self, state: RoundState) -> list[Lack]:
        """Has the checks probed that were up before, and returns those that fail."""
        failed = await self._checks.probe_again(state.checks)
        return [Lack(f"check {name}", f"failing ({why})") for name, why in failed.items()]

    async def gone_by_hand(self, state: RoundState) -> list[str]:
        """Returns the services that somebody had started by hand, and that don't run any more."""
        running = {each.name for each in (await self._look())[0] if each.is_well} if state.by_hand else ()
        return [name for name in state.by_hand if name not in running]

    async def lacks_of_done(self, job_id: str, hosts: Collection[str]) -> list[Lack]:
        """Returns what these hosts lack, which have had their turn. One of 0.3.0 can't say, and only has to be there."""
        members = [member for member in self._fanout.live_members() if id_text(member.id) in hosts]
        answers = await self._fanout.ask(members, "job_lacks", {"job": job_id}, JUDGE_S, needs="lacks")
        found, heard = [], set(answers.missing.old)
        for member, answer in answers.given:
            try:
                lacks = msgspec.convert(answer["lacks"], list[Lack])
            except msgspec.ValidationError:
                continue
            heard.add(node := member.record.name)
            found += [lack._replace(name=f"{lack.name} on {node}") for lack in lacks]
        names = (self._name_of(int(host, 16)) for host in hosts)
        return found + [Lack(name, "not answering since its turn") for name in names if name not in heard]

    async def troubles_elsewhere(self, names: Collection[str]) -> list[str]:
        """Says where and why these daemons are not well on other nodes. The fault of a failed turn may lie there."""
        answers = await self._ask_daemons(())
        return [
            f"{row.name} on {member.record.name}: {row.reason}"
            for member, listed in answers.rows()
            for row in DAEMONS.parse([listed])
            if row.name in names and row.intent == "run" and row.reason
            if row.state != "running" or row.health not in WELL
        ][:NAMES_MAX]

    async def _ask_daemons(self, without: Collection[str]) -> Answers:
        others = [member for member in self._fanout.live_members() if id_text(member.id) not in without]
        return await self._fanout.ask(others, DAEMONS.own_method, {}, COUNT_S)

    async def _look(self) -> tuple[list[SeenService], list[Lack]]:
        """Returns the services of this host, and the sources that gave no answer. Adopted services are daemons."""
        report = await self._services.services(True)
        rows = SERVICES.parse(report.rows)
        ports = await asyncio.to_thread(_read_ports, rows)
        silent = [
            Lack(each.source, f"not read ({each.reason})") for each in report.unread if not each.is_absent
        ]
        return [_seen(row, ports.get(_key(row), NO_PORTS)) for row in rows if not row.wanted_as], silent


def _count_daemons(
    answers: Answers, settle_ms: int, turn_ms: int | None, crashed_ms: int = 0
) -> Counter[str]:
    """Returns by name how many nodes run each daemon well. `crashed_ms` takes the place of `settle_ms` for a copy that has
    crashed before."""
    return Counter(
        row.name
        for row in DAEMONS.parse(row for _, row in answers.rows())
        if (row.state, row.intent) == ("running", "run")
        and row.health in WELL
        and has_settled(row.age_ms, crashed_ms if row.restarts and crashed_ms else settle_ms, turn_ms)
    )


async def _lacks_of(state: RoundState, seen: Sequence[SeenService], settle_ms: int) -> list[Lack]:
    before = [key for key in state.services or () if key != STARTED_BY_A_LOOK]
    before += [f"daemon:{name}" for name in state.daemons]
    stopped = [
        each.name for each in seen if each.key in before and (each.kind, each.state) == ("unit", "stopped")
    ]
    for name in await _started_on_demand(stopped):
        before.remove(f"unit:{name}")
    return find_lacks(before, state.ports, seen, settle_ms, _turn_ms(state))


async def _started_on_demand(units: Sequence[str]) -> set[str]:
    """Returns the units that serve although they don't run, as Ubuntu's sshd before the first login."""
    found = set()
    for bus in await find_buses() if units else ():
        with contextlib.suppress(Refused, Unreachable):
            async with open_systemd(bus) as manager:
                found |= {name for name in units if await waits_at_its_socket(manager, name)}
    return found


def _turn_ms(state: RoundState) -> int | None:
    """Returns the time since the turn began; None if every service may have been started for the job."""
    return None if state.rebooted or state.attempt else wall_ms() - state.began_ms


def _key(row: ListedService) -> str:
    return f"daemon:{row.wanted_as}" if row.wanted_as else f"{row.kind}:{row.name}"


def _seen(row: ListedService, ports: Ports) -> SeenService:
    has_exited = row.kind == "unit" and row.state == "running" and row.pid is None
    return SeenService(
        row.kind,
        row.name,
        "stopped" if has_exited else row.state or "stopped",
        bool(row.enabled),
        row.since_ms,
        row.health,
        row.reason,
        row.by_hand,
        *ports,
        is_unsteady=bool(row.restarts) and (row.failing or not has_settled(row.since_ms, CALM_MS, None)),
    )


def _read_ports(rows: Sequence[ListedService]) -> dict[str, Ports]:
    """Returns the ports of the services by key. The agent's own unit has none: it has the processes of daemons, too."""
    processes, listening, found = scan_processes(), ListeningPorts(), {}
    for row in sorted(rows, key=lambda row: bool(row.wanted_as)):  # an adopted service replaces its daemon
        main = processes.get(row.pid or 0)
        if main is not None and main.pid != os.getpid():
            found[_key(row)] = listening.of_service(main.pid, _pids(row, main, processes))
    return found


def _pids(row: ListedService, main: Process, processes: Mapping[int, Process]) -> list[int]:
    if row.kind == "daemon" or (main.unit is None and main.container is None):
        return [each.pid for each in process_tree(processes, main.pid)]
    return [
        pid for pid, each in processes.items() if (each.unit, each.container) == (main.unit, main.container)
    ]
