"""The reasons for holding a notification, and what ends each. `docs/reference/notifications.md` lists them too."""

from __future__ import annotations

from typing import NamedTuple

from agent.core.lists.alerts import END_WAITS


class Hold(NamedTuple):
    """The reason why a notification is held back, and the condition that releases the notification."""

    why: str
    until: str

    def fields(self) -> dict[str, str]:
        """Returns the hold's reason and release condition as fields of a `qd alerts` row."""
        return {"reason": self.why, "held_until": self.until}


TOO_SHORT = Hold("it hasn't lasted long enough", "it has lasted for {}")
NOT_READ = Hold("its source gives no answer", "the source answers, or `not watched` rings")
RECOVERING = Hold("its crash loop may have been fixed", "the service crashes again")
OWN_NETWORK = Hold("the sender's own network may be the cause", "the other hosts answer, or count as dead")
HOST_UNDECIDED = Hold(
    "its host is leaving, doesn't answer, or is only just back", "that host is dead, or has settled"
)
TOO_MANY = Hold("too many alerts fire", "another one ends")
PLANNED = Hold(
    "muted by planned work on {}", "that work or its planned time ends; a job's turn after an hour"
)
SILENCED = Hold("silenced", "the silence ends")
WINDOW = Hold("its host is in a maintenance window", "the window ends, at {}")
ACKED = Hold("acked by {}", "it ends or gets worse")
COVERED = Hold(
    "another alert has reported its cause", "that alert has ended, and this one has had time to end with it"
)
OTHER_ALERT_DUE = Hold("another alert is about to report its cause", "that one is sent, or is over")
SERVICE_ALERT_DUE = Hold("a failed service on its port may explain it", "a minute has passed")
DEPENDENCY_ALERT_DUE = Hold("a container that it needs is failing too", "that alert is sent; 90 s at most")
GROUP_WAIT = Hold("other checks of its host or origin, or other meshes, may join it", "15 s have passed")
OUTAGE_ALERT_DUE = Hold(
    "a message about an outage of all hosts may cover it", "the hosts have had their time to start"
)
OTHER_SENDER = Hold("another host may have sent its end", "this host has been in contact again for 10 s")
AGAIN = Hold("its trouble has come again, so its end would be untrue", "that is over, or has been reported")
FLAPPING = Hold(END_WAITS, "it has been well for a while; 5 minutes at most")
OUTSIDE_HOURS = Hold("it is outside the `hours` of a route", "they begin")
NOT_ESCALATED = Hold(
    "a route escalates it later", "it has fired for the route's `after` without an ack or silence"
)
NO_RECEIVER = Hold("its rule has no receiver", "a contact or `to` is added")
IN_FLIGHT = Hold("it is on its way", "the receiver answers, or the attempt has failed")
NOT_DELIVERED = Hold("{}", "the receiver takes it; a week after its end at most")
WAS_MUTED = Hold("it was silenced, or planned work, for as long as it lasted", "")
WAS_DOUBTFUL = Hold("it may have been only the sender's own network", "")
WAS_NOT_ROUTED = Hold("no route was due while it lasted", "")
WAS_REPLACED = Hold("no receiver took it before it came again, or was given up", "")


def fill_in(hold: Hold, value: object) -> Hold:
    """Returns the hold with `value` in place of the `{}` in its texts."""
    return Hold(hold.why.format(value), hold.until.format(value))
