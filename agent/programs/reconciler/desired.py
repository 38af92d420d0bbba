"""The desired state: which daemons should run, how many replicas should exist, and which this node stores."""

from typing import Literal

import msgspec

from agent.programs.reconciler.inputs import DaemonIntent, Id, PlacementIntent


class Intent(msgspec.Struct, frozen=True):
    """The desired state of one daemon. `DaemonIntent` documents the fields."""

    run: bool
    node: Id | None
    after: tuple[Id, ...] = ()
    version: str = ""
    held: str = ""
    overlaps: bool = False


class Desired:
    """The desired state of each daemon and replicated log. Each setter returns True if it changed something."""

    __slots__ = ("counts", "daemons", "followers", "local")

    def __init__(self) -> None:
        self.daemons: dict[Id, Intent] = {}
        self.followers: dict[Id, set[Id]] = {}
        """Reverse dependencies: for each daemon, the daemons that list it in `after`."""
        self.counts: dict[Id, int] = {}
        """Desired number of replicas, by chain."""
        self.local: dict[Id, Literal["hold", "drop"]] = {}
        """Desired state of this node's own replica, by chain."""

    def set_daemon_intent(self, event: DaemonIntent) -> bool:
        before = self.daemons.get(event.daemon)
        if event.intent == "none":
            self.daemons.pop(event.daemon, None)
            self._update_followers(event.daemon, before.after if before else (), ())
            return before is not None
        intent = Intent(
            event.intent == "run", event.node, event.after, event.version, event.held, event.overlaps
        )
        self.daemons[event.daemon] = intent
        self._update_followers(event.daemon, before.after if before else (), intent.after)
        return intent != before

    def _update_followers(
        self, key: Id, old_dependencies: tuple[Id, ...], new_dependencies: tuple[Id, ...]
    ) -> None:
        for dependency in old_dependencies:
            followers = self.followers.get(dependency, set())
            followers.discard(key)
            if not followers:
                self.followers.pop(dependency, None)
        for dependency in new_dependencies:
            self.followers.setdefault(dependency, set()).add(key)

    def set_placement_intent(self, event: PlacementIntent) -> bool:
        before = self.counts.get(event.chain)
        if event.count is None:
            self.counts.pop(event.chain, None)
        else:
            self.counts[event.chain] = event.count
        return before != event.count

    def set_local_intent(self, chain: Id, intent: Literal["hold", "drop"] | None) -> bool:
        """Sets whether this node should store ("hold") or delete ("drop") its copy of a replicated log.

        None removes the setting. Returns True if the setting changed.
        """
        before = self.local.get(chain)
        if intent is None:
            self.local.pop(chain, None)
        else:
            self.local[chain] = intent
        return before != intent
