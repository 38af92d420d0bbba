"""Time from SIGSTOP until a node is Dead, as `silent` and never as `exited`, beside the result of the formula."""

import random
import signal
import time
from collections.abc import Iterator

from bench.figures import Figure
from bench.fleet import Hangar
from discovery.swim.swim_config import SwimConfig, suspicion_timeout_s

NODES = 5
RUNS = 25
REST_S = 3.0


def rest_s() -> float:
    """Returns the pause after a run. A death is declared in step with the probes, so after a fixed pause each freeze
    would meet the same moment of their cycle, and all runs would be lucky or unlucky together."""
    return REST_S + random.uniform(0, SwimConfig.lan().probe_interval_s)


def measure(hangar: Hangar) -> Iterator[Figure]:
    config = SwimConfig.lan()
    least, most = (suspicion_timeout_s(NODES, c, config) for c in (config.confirmations, 0))
    fleet = hangar.fleet(NODES)
    last, back, wrong = [], [], 0
    for run in range(hangar.runs(RUNS, 1)):
        victim = fleet.running()[run % NODES]
        began = time.monotonic()
        victim.process.send_signal(signal.SIGSTOP)
        try:
            seen = fleet.seen_by_all(victim.name, "dead", began, most + 30)
        finally:
            again = time.monotonic()
            victim.process.send_signal(signal.SIGCONT)
        last.append(max(s.at for s in seen) - began)
        wrong += sum(s.source != "silent" for s in seen)
        returned = fleet.seen_by_all(victim.name, "alive", again, 30)
        back.append(max(s.at for s in returned) - again)
        fleet.settled()
        time.sleep(rest_s())
    accused = [(a.name, who) for a in fleet.running() for who, s in a.verdicts if s.source != "silent"]
    note = (
        f"formula: {least:.0f} s with two confirmations, {most:.0f} s without, from the first unanswered probe; the "
        "bar adds a probe interval each for that probe to be sent, and for the others' own"
    )
    if wrong or accused:
        note = f"WRONG evidence {wrong}, {accused}; {note}"
    expected = least + 2 * config.probe_interval_s
    yield Figure(
        f"SIGSTOP → Dead(silent) in every view, n = {NODES} (last view)",
        "s",
        last,
        expected,
        note=note,
    )
    yield Figure(f"SIGCONT → Alive in every view, n = {NODES} (last view)", "s", back)
