"""Gossip pools of up to 1,000 nodes in virtual time: cost of a node while every load changes, and how fast news
spread.

Everything is real but sockets, clocks and signatures. A pool of 1,000 holds a million rows and takes 2 GB.
"""

import time
from collections.abc import Callable, Iterator

from bench.figures import Figure
from bench.fleet import Hangar
from bench.swim import IP_UDP_BYTES
from discovery.lifecycle import Evidence, State
from discovery.seal import OVERHEAD
from tests.sim.net import Net

SIZES = (100, 300, 1_000)
MEET_MAX = 300
"""Larger pools start with all members known, as joining costs the square of their number."""
REST_S = 20.0
WINDOW_S = 20.0
LOOKS_S = 20
LIMIT_S = 120.0


def measure(hangar: Hangar) -> Iterator[Figure]:
    for nodes in SIZES[:1] if hangar.quick else SIZES:
        yield from of_pool(nodes)


def of_pool(nodes: int) -> Iterator[Figure]:
    """Yields all figures of one pool."""
    label, net = f"pool of {nodes:,}", Net(seed=nodes)
    if nodes <= MEET_MAX:
        net.grow(nodes, spread_s=5.0)
        yield Figure(f"{label}: all started within 5 s → all see all", "s", [_took(net, net.all_see_all)])
    else:
        net.stage(nodes)
    net.change_loads()
    net.run(REST_S)
    yield from _at_rest(net, label)
    yield Figure(f"{label}: a change told → in the last view", "ms", [1000 * _change(net)])
    killed, frozen = net.nodes[nodes // 3], net.nodes[nodes // 2]
    net.kill(killed)
    took = _took(net, lambda: net.all_hold(killed, State.DEAD, Evidence.EXITED))
    yield Figure(f"{label}: a process dies → dead in the last view", "ms", [1000 * took])
    net.crash_host(frozen)
    took = _took(net, lambda: net.all_hold(frozen, State.DEAD, Evidence.SILENT))
    yield Figure(f"{label}: a host freezes → dead in the last view", "s", [took])
    false = [death for _, death in net.deaths() if death.node not in (killed.id, frozen.id)]
    if false:
        raise RuntimeError(f"{len(false)} false verdicts among {nodes}")


def _at_rest(net: Net, label: str) -> Iterator[Figure]:
    """Measures an idle node for a second, and the added cost while somebody watches all loads."""
    yield from _window(net, label, WINDOW_S)
    viewer = net.nodes[-1]
    before = net.packets[viewer.index]
    for _ in range(LOOKS_S):
        net.call(viewer, "request_loads")
        net.run(1.0)
    now = viewer.clock(net.now)
    ages = [now - (member.vitals_at or 0.0) for member in viewer.swim.members.values()]
    asked = (net.packets[viewer.index] - before) / LOOKS_S
    note = f"{asked:.0f} datagrams/s sent by the one who looks"
    yield Figure(f"{label}: age of the loads that somebody looks at", "s", ages, note=note)


def _window(net: Net, label: str, window_s: float) -> Iterator[Figure]:
    packets, size, nodes = net.packets.total(), net.bytes.total(), len(net.running())
    checked, made, began = net.keys.checked, net.keys.made, time.process_time()
    net.run(window_s)
    used = time.process_time() - began
    each = window_s * nodes
    packets, size = net.packets.total() - packets, net.bytes.total() - size
    sent = (size + (OVERHEAD + IP_UDP_BYTES) * packets) / each
    note = f"{packets / each:.1f} datagrams/s; with push/pull, seal, UDP and IP"
    yield Figure(f"{label}: sent by a node", "B/s", [sent], note=note)
    made = net.keys.made - made
    note = f"{made / each:.1f} made"
    yield Figure(
        f"{label}: signatures that a node checks", "1/s", [(net.keys.checked - checked) / each], note=note
    )
    yield Figure(f"{label}: gossip's processor time of a node", "µs/s", [1e6 * used / each])


def _change(net: Net) -> float:
    """Returns the seconds until every node has a new record."""
    node = net.nodes[7]
    net.call(node, "update_self", cordoned=True)
    others = [other.swim.members[node.id] for other in net.running() if other is not node]
    return _took(net, lambda: all(member.record.cordoned for member in others))


def _took(net: Net, done: Callable[[], bool]) -> float:
    began = net.now
    if not net.run_until(done, LIMIT_S, every_s=0.01):
        raise RuntimeError(f"not within {LIMIT_S:g} s")
    return net.now - began
