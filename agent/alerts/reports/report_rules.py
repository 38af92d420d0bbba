"""Finds why a contact can't get reports. Pure."""

from agent.protocol.ops.secret_args import SCHEDULE_CHARS, ReportTimes
from agent.secrets.contact_url import INCIDENT_SERVICES
from agent.spec.schedule import check_schedule, check_timezone


def report_problem(times: ReportTimes, service: str, *, is_ping: bool) -> str:
    """Returns why a contact can't get reports, with advice, or an empty string.

    `service` is the contact's URL scheme.
    """
    if is_ping:
        return "a contact with --ping gets no notifications; add another contact for the report"
    if service.startswith(INCIDENT_SERVICES):
        return (
            f"{service} would open an incident that nothing closes; send the report to ntfy, email or a chat"
        )
    if len(times.schedule) > SCHEDULE_CHARS:
        return f"the schedule has over {SCHEDULE_CHARS} characters; write it with ranges"
    try:
        check_schedule(times.schedule)
        check_timezone(times.timezone)
    except ValueError as error:
        return str(error)
    return ""
