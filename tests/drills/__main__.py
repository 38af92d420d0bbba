"""Runs the drills, and prints a table. Exits with 1 if one has failed.

python -m tests.drills [--machine [--record]] [--only HOSTS] [--verbose] [NAME or GROUP …]
"""

import argparse
import contextlib
import multiprocessing
import os
import signal
import sys
import tempfile
import textwrap
import time
import traceback
from functools import partial
from pathlib import Path

import pytest

from agent.node.idle_mode import IDLE_AFTER_S, QUIET_AFTER_S
from tests.agent.host.recorded_host import store_records
from tests.drills import machine_table, table
from tests.drills.drill import Drill, Outcome, Run
from tests.drills.lab import copied_lab, make_disks
from tests.hosts.downloads import drill_programs
from tests.hosts.machine_template import SUITES
from tests.needs import HOSTS_PACKAGES, MACHINE_PACKAGES, need

GROUPS = table.GROUPS | machine_table.GROUPS
ON_MACHINE = {drill.name for drills in machine_table.GROUPS.values() for drill in drills}
DRILLS = {drill.name: drill for drills in GROUPS.values() for drill in drills}
PACES = ("calm", "slow")
QUIET_S = IDLE_AFTER_S + QUIET_AFTER_S + 5
"""Time after which calm hosts have put their polls to sleep."""
AT_ONCE = 12
"""A drill mostly waits. Its four hosts take about 500 MB."""
MACHINES_AT_ONCE = min(5, os.cpu_count() or 1)
"""A test machine takes 1 GB more. On a slow processor it needs a whole core, or its agent misses gossip's deadlines."""
FORK = multiprocessing.get_context("fork")
BOOTS = FORK.Semaphore(os.cpu_count() or 1)
"""Booting takes nearly all of a drill's processor time. More at once would make the calm hosts of other drills slow."""


def exit_once(*_: object) -> None:
    """Ends the process at a signal. A second one doesn't keep it from removing its hosts."""
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, lambda *_: None)
    sys.exit(130)


def system_of(pace: str) -> str:
    return pace if pace in SUITES else ""


def paces_of(drill: Drill) -> tuple[str, ...]:
    """Returns the kinds of hosts on which a drill runs."""
    return (drill.systems or tuple(SUITES)) if drill.name in ON_MACHINE else PACES


def run_drill(folder: Path, records: bool, which: tuple[str, str]) -> tuple[tuple[str, str], Outcome]:
    """Runs a drill at a pace, in a lab of its own. A step that fails is a fault of that drill."""
    name, pace = which
    with copied_lab(folder / f"disks-{system_of(pace)}", folder / f"{name}-{pace}") as lab:
        run = Run(DRILLS[name], lab, records)
        try:
            with contextlib.ExitStack() as booting:
                booting.enter_context(BOOTS)
                lab.start()
                if not system_of(pace):  # the test machine stays busy until it is prepared
                    booting.close()
                run.prepare()
            if pace == "calm":
                time.sleep(QUIET_S)
            with lab.slowed(stalls=DRILLS[name].stalls) if pace == "slow" else contextlib.nullcontext():
                run.play()
        except Exception as error:
            run.outcome.faults.append(f"a step has failed: {textwrap.shorten(str(error), 100)}")
            run.outcome.log.append((time.time(), traceback.format_exc()))
        if run.outcome.records:
            store_records(pace, name, run.outcome.records)
        return which, run.outcome


def run_all(
    runs: list[tuple[str, str]], at_once: int, verbose: bool, records: bool
) -> dict[tuple[str, str], Outcome]:
    outcomes: dict[tuple[str, str], Outcome] = {}
    drill_programs()
    with tempfile.TemporaryDirectory(prefix="qd-drills-") as folder:
        for system in {system_of(pace) for _, pace in runs}:
            make_disks(Path(folder, f"disks-{system}"), system)
        # Ctrl+C is for this process, which then ends the others and waits for them.
        with FORK.Pool(at_once, signal.signal, (signal.SIGINT, lambda *_: None)) as pool:
            for which, outcome in pool.imap_unordered(partial(run_drill, Path(folder), records), runs):
                outcomes[which] = outcome
                if outcome.faults or verbose:
                    print_log(", ".join(which), outcome)
                else:
                    print(f"{len(outcomes)} of {len(runs)}: {', '.join(which)}: ok", flush=True)
            # Without this the pool ends its workers by a signal, and waits for ever for one that misses it.
            pool.close()
            pool.join()
    return outcomes


def print_log(heading: str, outcome: Outcome) -> None:
    print(f"\n--- {heading}: {'; '.join(outcome.faults) or 'ok'}")
    log = sorted(outcome.log, key=lambda entry: entry[0])
    for at_s, text in log:
        print(f"{at_s - log[0][0]:5.0f} s  {textwrap.indent(text.strip(), ' ' * 11).lstrip()}", flush=True)


def table_row(drill: Drill, pace: str, outcome: Outcome) -> tuple[str, ...]:
    ends = sum(message.is_end for message in outcome.messages)
    return (
        drill.name,
        pace,
        f"{len(outcome.messages) - ends}" + f" + {ends} over" * (ends > 0),
        "" if outcome.first_s is None else f"{outcome.first_s:.0f} s",
        f"{drill.rings.bound_s} s" if drill.rings else "",
        f"FAILED: {'; '.join(outcome.faults)}" if outcome.faults else "ok",
    )


def print_table(chosen: list[Drill], outcomes: dict[tuple[str, str], Outcome]) -> None:
    line = "{:32}{:11}{:12}{:>6}{:>7}  {}".format
    print("\n" + line("DRILL", "HOSTS", "MESSAGES", "FIRST", "BOUND", "VERDICT"))
    for group, drills in GROUPS.items():
        if shown := [drill for drill in drills if drill in chosen]:
            print(f"{group}:")
        for drill in shown:
            if drill.not_yet:
                print(" ", f"{drill.name:41}not yet: {drill.not_yet}")
            for pace in paces_of(drill):
                if outcome := outcomes.get((drill.name, pace)):
                    name, *others = table_row(drill, pace, outcome)
                    print(line(f"  {name}", *others))


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m tests.drills")
    parser.add_argument("names", nargs="*", metavar="NAME", help="a drill or a group; default: all")
    parser.add_argument(
        "--machine", action="store_true", help="the drills of the test machine, and no others"
    )
    parser.add_argument(
        "--record", action="store_true", help="keep what its kernel shows, for the plain tests"
    )
    parser.add_argument("--only", choices=(*PACES, *SUITES), help="only on such hosts")
    parser.add_argument("--at-once", type=int, help=f"drills at the same time; default: {AT_ONCE}")
    parser.add_argument("--verbose", action="store_true", help="show the messages of good drills, too")
    arguments = parser.parse_args()
    if unknown := set(arguments.names) - {*DRILLS, *GROUPS}:
        parser.error(f"no such drill: {', '.join(unknown)}. There are: {', '.join([*GROUPS, *DRILLS])}")
    return arguments


def is_chosen(group: str, drill: Drill, arguments: argparse.Namespace) -> bool:
    if arguments.names:
        return bool({group, drill.name} & {*arguments.names})
    return (drill.name in ON_MACHINE) == arguments.machine


def main() -> int:
    arguments, began_s = parse_arguments(), time.monotonic()
    chosen = [
        drill for group, drills in GROUPS.items() for drill in drills if is_chosen(group, drill, arguments)
    ]
    has_machine = any(drill.name in ON_MACHINE for drill in chosen)
    try:
        need(
            *HOSTS_PACKAGES,
            *(MACHINE_PACKAGES if has_machine else ()),
            "ssh",
            "ssh-keygen",
            "ip",
            "micromamba",
            root=True,
        )
    except pytest.skip.Exception as error:
        sys.exit(f"drills: {error}")
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, exit_once)
    longest_first = sorted(chosen, key=lambda drill: -(drill.rings.bound_s if drill.rings else drill.quiet_s))
    playable = (drill for drill in longest_first if not drill.not_yet)
    runs = [
        (drill.name, pace)
        for drill in playable
        for pace in paces_of(drill)
        if pace == (arguments.only or drill.usually_on or pace)
    ]
    at_once = arguments.at_once or (MACHINES_AT_ONCE if has_machine else AT_ONCE)
    outcomes = run_all(runs, min(at_once, len(runs)), arguments.verbose, arguments.record) if runs else {}
    print_table(chosen, outcomes)
    failed = sum(bool(outcome.faults) for outcome in outcomes.values())
    print(f"\n{len(runs) - failed} passed, {failed} failed in {(time.monotonic() - began_s) / 60:.1f} min")
    return int(failed > 0)


if __name__ == "__main__":
    sys.exit(main())
