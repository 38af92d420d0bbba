"""Fault injection for the demo: freezes agents, and disconnects nodes or meshes from the network."""

import logging
from collections.abc import Sequence

import psutil

from agent.system.home import Home
from agent.views.fleet.node_row import NodeRow
from discovery.error_log import log_and_ignore
from discovery.errors import LocalError
from tui.console.guide import GuideAction, Selection
from tui.console.keymap import CARDS, Action
from tui.demo.network_cuts import CutFilter, Cuts, cuts_file

logger = logging.getLogger(__name__)

FREEZE = Action("freeze", ("f",), "freeze", "Demo: freeze the host's agent, as if it hung", "Act", CARDS)
CUT_NODE = Action("cut_node", ("x",), "cut off", "Demo: cut the host off from all other hosts", "Act", CARDS)
CUT_MESH = Action(
    "cut_mesh", ("#",), "cut mesh", "Demo: cut the mesh off from all other meshes", "Act", CARDS
)
HEAL = Action("heal", ("+",), "heal", "Demo: continue all frozen agents, and undo all cuts", "Act")


class Faults:
    """Injects and removes faults. Each action returns a message for the user.

    `console_filter` applies the simulated network partitions to the console's own connections.
    """

    def __init__(self, home: Home, console_filter: CutFilter) -> None:
        self._home = home
        self._console_filter = console_filter
        self._frozen: dict[psutil.Process, str] = {}
        """The node name of each suspended process. Unlike a plain pid, a `psutil.Process` is safe against pid reuse."""
        self._cut_nodes: dict[str, str] = {}
        """The name of each disconnected node, by node id."""
        self._cut_meshes: set[str] = set()

    def actions(self) -> list[GuideAction]:
        return [
            GuideAction(FREEZE, self.freeze),
            GuideAction(CUT_NODE, self.cut_nodes),
            GuideAction(CUT_MESH, self.cut_meshes),
            GuideAction(HEAL, lambda selection: self.heal()),
        ]

    def describe(self) -> str:
        """Returns the current faults, such as `web-1 frozen, mesh edge cut off`, or an empty string."""
        faults = [f"{name} frozen" for process, name in self._frozen.items() if process.is_running()]
        faults += [f"{name} cut off" for name in self._cut_nodes.values()]
        faults += [f"mesh {mesh} cut off" for mesh in sorted(self._cut_meshes)]
        return ", ".join(faults)

    def freeze(self, selection: Selection) -> str:
        for process, node in self._agents(selection).items():
            logger.debug("freezing %s, process %d", node.name, process.pid)
            with log_and_ignore(logger, "freezing an agent", psutil.NoSuchProcess):
                process.suspend()
                self._frozen[process] = node.name
        return f"froze {_names(selection.nodes)}: other hosts now get no answer"

    def cut_nodes(self, selection: Selection) -> str:
        for node in self._agents(selection).values():
            self._cut_nodes[node.id] = node.name
        self._write_cuts()
        return f"cut off {_names(selection.nodes)}: other hosts now get no answer"

    def cut_meshes(self, selection: Selection) -> str:
        meshes = {node.mesh for node in selection.nodes}
        if not meshes:
            raise LocalError("nothing is selected; select a host of the mesh")
        self._cut_meshes |= meshes
        self._write_cuts()
        return f"cut off mesh {', '.join(sorted(meshes))}: its hosts reach only each other"

    def heal(self) -> str:
        faults = self.describe()
        if not faults:
            raise LocalError("nothing is frozen or cut off")
        self.clear()
        return f"healed: {faults}"

    def clear(self) -> None:
        """Undoes all faults."""
        for process in self._frozen:
            with log_and_ignore(logger, "resuming an agent", psutil.NoSuchProcess):
                process.resume()
        self._frozen.clear()
        self._cut_nodes.clear()
        self._cut_meshes.clear()
        cuts_file(self._home).unlink(missing_ok=True)
        self._console_filter.refresh()

    def _write_cuts(self) -> None:
        cuts = Cuts(frozenset(self._cut_nodes), frozenset(self._cut_meshes))
        logger.debug("applying %s", cuts)
        cuts.write(self._home)
        self._console_filter.refresh()

    def _agents(self, selection: Selection) -> dict[psutil.Process, NodeRow]:
        """Maps the process of each selected node to its row. Raises LocalError if the demo didn't start one of them."""
        if not selection.nodes:
            raise LocalError("nothing is selected; select a host")
        pids = {entry.id: entry.pid for entry in self._home.running()}
        descendants = {process.pid: process for process in psutil.Process().children(recursive=True)}
        agents = {}
        for node in selection.nodes:
            if node.id == selection.connected_id:
                raise LocalError(f"the console watches through {node.name}; select another host")
            if node.id not in pids:
                raise LocalError(f"{node.name} isn't running; select another host")
            if pids[node.id] not in descendants:
                raise LocalError(f"the demo didn't start {node.name}; select another host")
            agents[descendants[pids[node.id]]] = node
        return agents


def _names(nodes: Sequence[NodeRow]) -> str:
    return ", ".join(node.name for node in nodes)
