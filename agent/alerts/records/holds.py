"""The reasons for holding a notification, and what ends each. The manual lists them too."""

from typing import NamedTuple

from agent.protocol.lists.alerts import FLAPPING_REASON


class Hold(NamedTuple):
    """The reason why a notification is held back, and the condition that releases the notification."""

    why: str
    until: str
    origin: str = ""
    """The route, silence or other alert that causes the hold, such as `route 2`."""
    until_ms: int | None = None
    """The time at which the hold ends, if that is known."""

    def caused_by(self, origin: str, until_ms: int | None = None) -> Hold:
        return self._replace(origin=origin, until_ms=until_ms)

    @property
    def explanation(self) -> str:
        return f"{self.why}: {self.origin}" if self.origin else self.why

    def fields(self) -> dict[str, str]:
        """Returns the hold's reason and release condition as fields of a `qd alerts` row."""
        return {"reason": self.why, "held_until": self.until}


TOO_SHORT = Hold("the problem is too recent", "it has lasted for {}")
NOT_READ = Hold("its source doesn't respond", "the source responds, or `not watched` fires")
RECOVERING = Hold("its crash loop may have been fixed", "the service crashes again")
OWN_NETWORK = Hold("the sender's own network may be the cause", "the other hosts respond, or count as dead")
HOST_UNDECIDED = Hold(
    "its host is leaving, doesn't respond, or has only just returned", "that host is dead, or has settled"
)
TOO_MANY = Hold("too many alerts are firing", "another alert resolves")
PLANNED = Hold("muted by planned work on {}", "that work ends, or its planned time, by default an hour")
SILENCED = Hold("silenced", "the silence ends")
WINDOW = Hold("its host is in a maintenance window", "the window ends, at {}")
ACKED = Hold("acked by {}", "the alert resolves or gets worse")
COVERED = Hold(
    "another alert has reported its cause",
    "that alert has resolved, and this one has had time to resolve too",
)
OTHER_ALERT_DUE = Hold("another alert is about to report its cause", "that alert is sent or resolves")
SERVICE_ALERT_DUE = Hold("a failed service on its port may explain it", "a minute has passed")
DEPENDENCY_ALERT_DUE = Hold("a container that it needs is failing too", "that alert is sent; 90 s at most")
GROUP_WAIT = Hold(
    "other checks of its host or origin, or other meshes, may join it",
    "15 s have passed; for many, 2 minutes at most",
)
OUTAGE_ALERT_DUE = Hold(
    "a notification about an outage of all hosts may cover it", "the hosts have had time to start"
)
OTHER_SENDER = Hold(
    "another host may have sent the resolution", "this host has been in contact again for 10 s"
)
AGAIN = Hold("the problem recurred before the resolution was sent", "the recurrence resolves or is reported")
FLAPPING = Hold(FLAPPING_REASON, "the subject has been healthy for a while; 5 minutes at most")
OUTSIDE_HOURS = Hold("it is outside the `hours` of a route", "those hours begin")
NOT_ESCALATED = Hold(
    "a route escalates it later", "it has fired for the route's `after` without an ack or silence"
)
SPEC_CHANGED = Hold("a new spec may have removed its subject", "the hosts have had 30 s to apply that spec")
NO_RECEIVER = Hold("its rule has no receiver", "a contact or `to` is added")
IN_FLIGHT = Hold("the notification is being sent", "the receiver responds, or the attempt has failed")
NOT_DELIVERED = Hold("{}", "the receiver accepts it; at most a week after the alert resolves")
WAS_MUTED = Hold("a silence or planned work muted it for as long as it lasted", "")
WAS_DOUBTFUL = Hold("it may have been only the sender's own network", "")
WAS_NOT_ROUTED = Hold("no route was due while it lasted", "")
WAS_REPLACED = Hold("not delivered before the alert fired again or retries ended", "")


def fill_in(hold: Hold, value: object) -> Hold:
    """Returns a reason for withholding a notification, with `value` filled into its `{}` placeholders."""
    return Hold(hold.why.format(value), hold.until.format(value))


def is_hold(decision: object, hold: Hold) -> bool:
    """Returns True if a routing decision withholds a notification for the same reason as `hold`.

    Unlike `==`, this ignores details such as which other alert caused the decision.
    """
    return isinstance(decision, Hold) and decision.why == hold.why
