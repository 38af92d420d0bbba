"""Decides whether the outage of a host, or a network partition, may explain why a check is down. Pure."""

from collections.abc import Iterable
from math import inf

from agent.checks.aggregator import SETTLE_S, Aggregator
from agent.checks.check_status import CheckStatus, Now, TimedResult
from agent.checks.heartbeat_verdict import next_ping_deadline_ms
from agent.checks.probers import Host, Roster
from agent.protocol.lists.checks import CONNECT, DOWN, NAME
from agent.spec.check_rules import every_ms
from discovery.bounded_dict import BoundedDict

CONFIRM_S = 60.0
"""Time that gossip may need to declare an unresponsive host dead."""
STARTUP_GRACE_S = 30.0
"""Time that a returning host gets to start its services, before their failing checks alert separately."""
PING_GRACE_MAX_S = 900.0
"""Longest wait for a late heartbeat's next ping, after the host that receives the pings has returned."""
ALONE_HOLD_S = 600.0
"""Longest time for which a host without peers blames its own network for a failing check. The peers may be down for
good, and then no other host can report the service."""


class HostOutages:
    """Tracks when each host last responded or came back online, as the node `me` saw it."""

    def __init__(self, me: str, aggregator: Aggregator) -> None:
        self._me = me
        self._aggregator = aggregator
        self._responded_s = BoundedDict[str, float]()
        self._back_s = BoundedDict[str, float]()
        """Monotonic time at which each host last came back online, by host id."""
        self._latest_return_s = -inf
        self._alone_since_s: float | None = None
        """Time at which this node lost the last of its peers. None while a peer is online, or if there are none."""
        self._restarted_s = -inf
        """Time at which this node restarted with saved checks. Any other host may have been offline until then."""

    def record_response(self, host: str, now_s: float) -> None:
        """Records that a host was alive at `now_s`."""
        self._responded_s[host] = now_s

    def record_roster_change(self, before: Roster, returned: Iterable[str], now_s: float) -> None:
        """Records which hosts came back online (`returned`), and whether this node has just lost all its peers.

        `before` is the previous list of members.
        """
        peers = self._peers_in(self._aggregator.roster)
        is_alone = bool(peers) and not any(peer.present for peer in peers)
        if not is_alone:
            self._alone_since_s = None
        elif any(peer.present for peer in self._peers_in(before)):
            self._alone_since_s = now_s
        for host in returned:
            self._back_s[host] = now_s
            self._latest_return_s = now_s

    def _peers_in(self, roster: Roster) -> list[Host]:
        """Returns the other hosts that should be online. A console is omitted: closing it is no network failure."""
        others = (host for key, host in roster.hosts.items() if key != self._me)
        return [host for host in others if host.is_server and not host.may_stay_off]

    def record_restart(self, now_s: float) -> None:
        self._restarted_s = now_s

    def unconfirmed_hosts(self) -> set[str]:
        """Returns the ids of the hosts that seem online, but haven't responded since a check of their services went
        down.

        Such a host may be dead: gossip takes longer to detect that than two probes take to fail."""
        hosts = self._aggregator.roster.hosts
        return {
            key
            for status in self._aggregator.statuses.values()
            if status.verdict.state == DOWN
            for key in _needed_hosts(status)
            if key in hosts and hosts[key].present and self._is_unconfirmed(key, status)
        }

    def _is_unconfirmed(self, host: str, status: CheckStatus) -> bool:
        return host != self._me and self._responded_s.get(host, -inf) < status.since_s

    def is_absent(self, host: str, status: CheckStatus, now: Now) -> bool:
        """Returns True if a host's own outage may explain a failing check: the host is unresponsive or has only just
        returned."""
        wait_s = SETTLE_S if status.target is None else STARTUP_GRACE_S + status.target.every_s
        if status.check.command:
            wait_s = STARTUP_GRACE_S + min(every_ms(status.check) / 1000, CONFIRM_S)
        back_s = self._back_s.get(host, self._restarted_s)
        was_offline = host in self._back_s or host == self._me
        if host == status.verdict.ping_host and was_offline and now.s < back_s + PING_GRACE_MAX_S:
            # Pings to an offline host are lost, so only the next one can show that the job works.
            back_ms = round(now.ms - (now.s - back_s) * 1000)
            wait_s = (next_ping_deadline_ms(status.check, back_ms) - back_ms) / 1000
        is_awaited = self._is_unconfirmed(host, status) and now.s < status.since_s + CONFIRM_S
        return is_awaited or now.s < back_s + wait_s or self._failed_only_during_partition(status, now)

    def _failed_only_during_partition(self, status: CheckStatus, now: Now) -> bool:
        """Returns True if a network partition may have caused every failed probe of a check.

        If the check's host was on this node's side of the partition, this node never saw that host return. Only the
        first probes after the partition show whether the service works.
        """
        failures = [timed for timed in status.results if timed.result.is_failing]
        return bool(failures) and all(
            self._began_during_partition(probe) or self._may_lack_own_network(probe, status, now)
            for probe in failures
        )

    def _began_during_partition(self, probe: TimedResult) -> bool:
        began_s = probe.at_s - probe.result.took_ms / 1000
        if probe.host == self._me:
            # When another host returns, this host may be the one whose cable was unplugged.
            return began_s <= self._latest_return_s
        prober = self._aggregator.roster.hosts.get(probe.host)
        is_offline = prober is not None and not prober.present
        return is_offline or began_s <= self._back_s.get(probe.host, -inf)

    def _may_lack_own_network(self, probe: TimedResult, status: CheckStatus, now: Now) -> bool:
        """Returns True if a probe may have failed only because this host lost its network, along with all its peers.

        A host without a link loses its address and its name server, so it can't reach its own services either.
        """
        if probe.host != self._me or self._alone_since_s is None or status.target is None:
            return False
        if now.s >= self._alone_since_s + ALONE_HOLD_S:
            return False
        has_reached_nothing = probe.result.step in (NAME, CONNECT) and not probe.result.answer
        # A later failure has another cause, which the last surviving host must report.
        detection_s = status.target.failures * status.target.every_s + CONFIRM_S
        return has_reached_nothing and 0 <= status.since_s - self._alone_since_s <= detection_s

    def excused_checks(self, now: Now) -> list[str]:
        """Returns the names of the down checks that a host outage may explain.

        That is the case if each host that the check depends on is unresponsive or has only just come back online.
        """
        return [
            name
            for name, status in self._aggregator.statuses.items()
            if status.verdict.state == DOWN
            and _needed_hosts(status)
            and all(self.is_absent(host, status, now) for host in _needed_hosts(status))
        ]

    def command_states(self, now: Now) -> list[tuple[str, str, bool]]:
        """Returns (host id, state, is_excused) for each host of each command check.

        `is_excused` is True if the state is down, and the host is unresponsive or has only just come back online.
        """
        return [
            (each.host.key, each.state, each.state == DOWN and self.is_absent(each.host.key, status, now))
            for status in self._aggregator.statuses.values()
            for each in status.host_states
        ]


def _needed_hosts(status: CheckStatus) -> tuple[str, ...]:
    """Returns the ids of the hosts whose outage would explain why a check is down."""
    verdict = status.verdict
    return (verdict.ping_host,) if verdict.ping_host else verdict.hosts
