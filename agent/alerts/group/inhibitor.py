"""Decides whether a problem stands alone, or is a symptom of a dead host or of this node's own network failure.

Pure.
"""

from collections.abc import Callable, Mapping
from typing import NamedTuple

from agent.alerts.collect.event_rows import OUTAGE, is_part_of
from agent.alerts.evaluate.row_matches import make_match, problems_of
from agent.alerts.group.partition import PartitionDetector, Peers
from agent.alerts.records.alert_record import Alert, AlertKey, KnownAlerts
from agent.alerts.records.moment import Now
from agent.protocol.lists.problem import (
    CAUSES_MAX,
    CUT_OFF,
    DAEMON,
    DEAD,
    MESH_LOST,
    PAUSED,
    Problem,
    host_down_key,
)
from agent.text.safe_text import shorten
from agent.views.fleet.node_row import NodeRow
from discovery.identity import id_text
from discovery.wording import some_names

OUTAGE_KNOWN_S = 15.0
"""Time that the alert about an outage of all hosts needs to fire, once the wait for hosts to boot has ended."""
HEALTHY_AFTER_S = 60.0
"""An object that was still healthy this long after a failure began isn't affected by that failure."""
LEAVES_S = 30.0
"""Time for which a host that is shutting down may still send error responses."""
MIN_REACHABLE_MS = 10_000
"""Time for which a check must get error responses to prove that its host is still running."""
TITLE_NAMES_CHARS = 70
"""Maximum length of a title that lists unreachable nodes, leaving room for the prefix `over: `."""


class LocalNode(NamedTuple):
    """The identity of the node on which the alert pipeline runs."""

    mesh: str
    node: int
    name: str
    is_host: bool = True
    """False for a console or workstation."""
    settled_at: float = 0.0
    """Time from which nodes that were not seen since this node's start may be reported."""


class Inhibitor:
    """Merges the problems that a dead host or a network partition causes into one alert about that cause.

    For example, a check that fails because its host is dead becomes part of the host's alert. A "match" is a problem
    that meets the condition of an alert rule.

    `fleet()` returns the node rows by id. `reports_deaths()` returns True if the built-in alerts, which include the
    alert for a dead host, are enabled.
    """

    def __init__(
        self,
        local_node: LocalNode,
        known_alerts: KnownAlerts,
        peers: Peers,
        fleet: Callable[[], Mapping[str, NodeRow]],
        reports_deaths: Callable[[], bool],
    ) -> None:
        self._local_node = local_node
        self._node_id = id_text(local_node.node)
        self._known = known_alerts
        self._peers = peers
        self._fleet = fleet
        self._reports_deaths = reports_deaths
        self.partition = PartitionDetector(peers, local_node.settled_at, is_host=local_node.is_host)

    def is_present(self, about: Alert | Problem) -> bool:
        """Returns True if the node that an alert or problem concerns is currently in the mesh."""
        return about.node_id is not None and self._peers.is_present(about.node_id)

    def is_observable(self, alert: Alert) -> bool:
        """Returns False if the alert's node is absent, so its state is unknown.

        Host-down alerts are always observable.
        """
        return alert.node_id is None or alert.cause == DEAD or self.is_present(alert)

    # --- matches

    def place(self, key: AlertKey, match: Problem, now: Now) -> tuple[AlertKey, Problem] | None:
        """Decides which alert a matching row belongs to. Returns its (key, problem), or None to ignore the row for now.

        The row gets its own alert, joins the alert about its dead host, or joins the alert about a network partition.
        """
        if not self._local_node.is_host and match.node_id == self._node_id:
            return None  # Consoles and workstations don't alert about themselves.
        if match.is_event:
            return None if self._is_reported_boot(key, match, now) else (key, match)
        follows_host = self._follows_absent_host(key, match)
        hosts = self._suspected_hosts(match, follows_host)
        if not hosts:
            return self._place_independent(key, match, now)
        if all(not host.present and _outlasts(match, host, now) for host in hosts):
            # Only the agents are gone, which doesn't explain the problem.
            return key, match._replace(missing=())
        for host in hosts:
            if host.state == "dead":
                return self._place_with_dead_host(key, match, host, follows_host, now)
        return None  # Wait until the host is declared dead, or is back.

    def _is_reported_boot(self, key: AlertKey, event: Problem, now: Now) -> bool:
        """Returns True if the event is a reboot that the alert about an outage of all hosts has already listed."""
        rule, row_id = key
        if row_id == OUTAGE:
            return False
        outage = self._known.latest((rule, OUTAGE))
        return outage is not None and is_part_of(outage, event, now.ms)

    def _follows_absent_host(self, key: AlertKey, match: Problem) -> bool:
        """Returns True if the match should be treated as a symptom of its host being offline.

        This applies to a failed daemon, an object that can't be monitored, or a check on a missing host. It doesn't
        apply once the match's own alert has become due for notification.
        """
        depends_on_host = match.cause == DAEMON or match.is_blind_spot or bool(match.missing)
        # `owed` means that the alert was unmuted at some point, so receivers must be notified.
        is_notification_due = any(alert.owed for alert in self._known.firing_for(key))
        return depends_on_host and not is_notification_due and not self.is_present(match)

    def _suspected_hosts(self, match: Problem, follows_host: bool) -> list[NodeRow]:
        """Returns the hosts whose absence may be the cause of a match."""
        node_ids = match.missing
        if not node_ids and follows_host:
            node_ids = (match.node_id or "",)
        fleet = self._fleet()
        return [fleet[node_id] for node_id in node_ids if node_id in fleet]

    def _place_independent(self, key: AlertKey, match: Problem, now: Now) -> tuple[AlertKey, Problem]:
        """Returns the alert key and problem for a matching row whose problem isn't explained by an offline host."""
        rule, _ = key
        if self._may_be_own_uplink(match, now) and self._can_join_cut_off(key):
            return self._cut_off_key(rule), self._cut_off_match()
        # Moving a row out of its own firing alert would announce a false recovery.
        if match.group and not self._known.firing_for(key):
            return (rule, match.group), match
        if match.cause == PAUSED:
            return key, self._with_dead_hosts_as_causes(match)
        return key, match

    def _place_with_dead_host(
        self, key: AlertKey, match: Problem, host: NodeRow, follows_host: bool, now: Now
    ) -> tuple[AlertKey, Problem]:
        """Groups a symptom of a dead host under the host's own alert, and returns the key and problem to alert on.

        A symptom that is already firing keeps its own alert, unless `follows_host` is set.
        """
        rule, row_id = key
        firing = self._known.firing_for(key)
        if row_id == host.id and not all(alert.cause == DEAD for alert in firing):
            # The host's own key is taken by the alert about an earlier problem.
            group_id = host_down_key(host.id)
        elif follows_host or not firing:
            group_id = host.id
        else:
            group_id = row_id  # The row fired before its host died, and keeps its alert.
        group = (rule, group_id)
        if host.id in self.partition.verdict.cut_off_from and self._can_join_cut_off(group):
            return self._cut_off_key(rule), self._cut_off_match()
        if group != key:
            match = make_match(host, problems_of(host, now.s)[0], now.s)
        is_about_host = group_id in (host.id, host_down_key(host.id))
        return group, match._replace(cause=DEAD if is_about_host else "")

    def _can_join_cut_off(self, key: AlertKey) -> bool:
        """Returns True if a row can join the alert about a network partition.

        This host must be cut off from its mesh, and the row must not have a firing alert of its own.
        """
        return self.partition.is_cut_off and self._local_node.is_host and not self._known.firing_for(key)

    def _cut_off_key(self, rule: str) -> AlertKey:
        return rule, f"{CUT_OFF} {self._node_id}"

    def _may_be_own_uplink(self, match: Problem, now: Now) -> bool:
        """Returns True if a failure of this node's own network could explain the match."""
        failed_later = self.partition.is_cut_off and was_healthy_after(match, now.s - self.partition.lasted_s)
        return not self.is_present(match) and match.answers_ms is None and not failed_later

    def _with_dead_hosts_as_causes(self, paused_job: Problem) -> Problem:
        """Returns a paused job's problem with the dead hosts as its causes, so that their alerts deduplicate it.

        Returns the problem unchanged if no host is dead, or the built-in alerts that report dead hosts are disabled.
        """
        dead = [row.id for row in self._fleet().values() if row.state == "dead" and row.is_host]
        if not dead or not self._reports_deaths():
            return paused_job
        return paused_job._replace(causes=tuple(map(host_down_key, dead[:CAUSES_MAX])))

    def _cut_off_match(self) -> Problem:
        partition = self.partition
        name = self._local_node.name
        names = list(partition.missing.values())
        text = (
            f"{name} sees only {partition.seen} of {partition.total} nodes, so its own network may be down; "
            f"no answer from {', '.join(names)}"
        )
        titles = (f"{name} lost contact with {some_names(names, most)}" for most in range(8, 0, -1))
        title = next((each for each in titles if len(each) <= TITLE_NAMES_CHARS), f"{name} lost contact")
        return Problem(
            name,
            name,
            self._node_id,
            since_ms=partition.lasted_s * 1000,
            text=shorten(text, 1000),
            title=title,
            cause=CUT_OFF,
            causes=tuple(map(host_down_key, partition.missing))[:CAUSES_MAX],
        )

    def is_sure(self, match: Problem, now: Now) -> bool:
        """Returns True once a failure of this node's own network is ruled out as a hidden cause of the match."""
        if match.cause == DEAD:
            return match.node_id not in self.partition.verdict.unsure and not self.is_present(match)
        if match.is_event or match.cause == CUT_OFF:
            return True
        return self.is_present(match) or self.partition.has_contact(now.s)

    # --- alerts

    def is_doubtful(self, alert: Alert, match: Problem | None, now: Now) -> bool:
        """Returns True if a new alert may be a false alarm, caused by a failure of this node's own network."""
        if alert.cause == DEAD:
            row = self._fleet().get(alert.node_id or "")
            # The evidence `exited` is only a refused connection, which a firewall on the way produces too.
            return row is not None and row.state == "dead" and row.evidence.kind in ("silent", "exited")
        if alert.cause in (MESH_LOST, CUT_OFF):
            return True  # The whole site may have lost its uplink.
        is_alone = self.partition.hosts_seen <= 1 and not alert.is_event
        return is_alone and match is not None and self._may_be_own_uplink(match, now)

    def missed_by(self, alert: Alert) -> list[NodeRow]:
        """Returns the rows of the nodes that the alert reports as unreachable."""
        if alert.cause == CUT_OFF:
            missed = set(alert.causes)
            return [row for row in self._fleet().values() if host_down_key(row.id) in missed]
        row = self._fleet().get(alert.node_id or "") if alert.cause == DEAD else None
        return [] if row is None else [row]

    def missed_nodes(self, alert: Alert) -> list[str]:
        """Returns the ids of the absent nodes to probe before sending, because a response would disprove the alert."""
        missed = self.missed_by(alert) if alert.doubtful and alert.is_firing else []
        return [row.id for row in missed if not self._peers.is_present(row.id)]

    def has_contact_again(self, alert: Alert, now: Now) -> bool:
        """Returns True if a network partition has healed, judging by the node that raised the alert about it.

        That node must have responded since one of the unreachable nodes returned. Being listed as present isn't enough,
        because it may have just failed itself.
        """
        missed = self.missed_by(alert)
        responded_s = self._peers.responded_at(alert.node_id or "") if self.is_present(alert) else now.s
        returns_s = [now.s - (row.since_ms(now.s) or 0.0) / 1000 for row in missed if row.present]
        return not missed or any(responded_s >= at_s for at_s in returns_s)

    def has_responded_since(self, alert: Alert, now: Now) -> bool:
        """Returns True if the alert's host has responded since the alert began, or if the start time lies in the future."""
        began_s = now.monotonic_s(alert.began_ms)
        return began_s > now.s or self._peers.responded_at(alert.node_id or "") >= began_s

    def has_happened(self, alert: Alert) -> bool:
        """Returns True if a resolved alert is known to have reported a real failure.

        Returns False if it may have been a false alarm, caused by a network failure of the node that raised it.
        """
        if not alert.doubtful or alert.cause != DEAD:
            return not alert.doubtful
        # A restarted agent proves that the host was really down.
        started_ms = self._peers.started_ms(alert.node_id or "")
        if started_ms is None:
            return False
        if alert.process_ms is None:
            return started_ms > alert.began_ms  # The host died before its start time was known here.
        return started_ms != alert.process_ms

    def may_be_outage(self, alert: Alert, now: Now) -> bool:
        """Returns True if a host-down alert may turn out to be part of an outage of all hosts, such as a power cut.

        That is the case if the alert began before this agent started, and all online hosts have just booted.
        """
        is_earlier = alert.cause == DEAD and alert.began_ms < (self._peers.started_ms(self._node_id) or 0)
        return is_earlier and self.partition.is_after_outage(now.s - OUTAGE_KNOWN_S)


def was_healthy_after(match: Problem, began_s: float) -> bool:
    """Returns True if the matched object was still healthy more than HEALTHY_AFTER_S after `began_s`.

    Another failure that began at `began_s`, such as the loss of a host, then can't be the cause of the match.
    """
    if match.last_healthy_ms is None:
        return False
    return match.read_s - match.last_healthy_ms / 1000 > began_s + HEALTHY_AFTER_S


def _outlasts(match: Problem, absent: NodeRow, now: Now) -> bool:
    """Returns True if the match shows that the host kept serving requests after its agent disappeared."""
    gone_s = (absent.since_ms(now.s) or 0.0) / 1000
    has_left = absent.state == "dead" or gone_s >= LEAVES_S
    is_reachable = has_left and (match.answers_ms or 0) >= MIN_REACHABLE_MS
    return is_reachable or was_healthy_after(match, now.s - gone_s)


def is_silent(row: NodeRow) -> bool:
    """Returns True if a node was declared dead only because it stopped responding."""
    return row.state == "dead" and row.evidence.kind == "silent"
