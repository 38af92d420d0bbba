"""`qd contacts`: the URLs to which a mesh sends its alerts."""

import logging
import time
from collections.abc import Awaitable, Callable
from dataclasses import replace

import click
import msgspec

from agent.alerts.reports.report_rules import report_problem
from agent.protocol.lists.contacts import CONTACTS, GAP, AlertGap, ListedContact
from agent.protocol.lists.listing import Listing
from agent.protocol.ops.secret_args import PING_MAX_MS, PING_MIN_MS, ReportTimes
from agent.secrets.contact_url import new_url_problem, scheme_of
from agent.spec.schedule import check_timezone, local_text, next_time
from agent.system.platform.os_info import timezone_name
from agent.text.quantities import duration_ms
from discovery.error_log import log_and_ignore
from discovery.errors import QuarterdeckError
from discovery.wording import span_text
from tui.cli.commands.spec.secrets import (
    check_name,
    checked_value,
    print_outcome,
    read_value,
    remove_stored_value,
)
from tui.cli.common import STDIN, print_json, print_text, run_async, scoped
from tui.cli.completion import contact_names
from tui.cli.list_arguments import ListGroup, list_arguments
from tui.cli.lists import print_list, read_list
from tui.cli.mesh_choice import choose_mesh
from tui.cli.mesh_client import connect_to_mesh
from tui.cli.row_selection import ListArguments, RowSelection, whole_mesh
from tui.exit_codes import FAILED, OK, USAGE, Fail, as_usage_error, error_line
from tui.ops.contacts import TEST_TIMEOUT_S, removal_warnings, send_test, service_of
from tui.ops.scope import Scope, print_notice
lazy from tui.client.client import Client
lazy from tui.keys.signers import Fields
lazy from tui.ops.alert_rules import missed_alerts
lazy from tui.ops.store_value import store_value

logger = logging.getLogger(__name__)


@click.group(cls=ListGroup)
@scoped()
@list_arguments(ListArguments(CONTACTS.name, whole_mesh, "at_ms"))
@click.pass_context
def contacts(ctx: click.Context, scope: Scope, selection: RowSelection) -> None:
    """List the notification contacts, with their last delivery and error. Contact URLs are never printed.

    \b
    Example:
      qd contacts
    """
    if ctx.invoked_subcommand is None:
        listing = run_async(read_list(scope, CONTACTS))
        print_list(scope, CONTACTS, replace(listing), selection, empty="no contacts")
        _print_gaps(listing)


@contacts.command("add")
@click.argument("name")
@click.argument("url", metavar="URL|-")
@click.option("--no-test", is_flag=True, help="Store the contact without sending a test notification.")
@click.option(
    "--no-builtin",
    is_flag=True,
    help="Don't subscribe the contact to the built-in alerts. Rules and routes can still name the contact in `to`.",
)
@click.option(
    "--ping",
    metavar="DURATION",
    help="Dead man's switch: request the http or https URL at this interval (at least 5s) instead of sending "
    "notifications. An external service can then detect that all your hosts are down.",
)
@click.option(
    "--report",
    metavar="SCHEDULE",
    help="Also send a report on this cron schedule, in this machine's time zone. The report contains the output of `qd "
    "status`, and the alerts and patches since the previous report.",
)
@scoped("yes")
def add(
    scope: Scope, name: str, url: str, no_test: bool, no_builtin: bool, ping: str | None, report: str | None
) -> int:
    """Add or replace a contact, and subscribe it to the built-in alerts. The contact is stored only if a test
    notification succeeds.

    URL: for ntfy, email, Telegram, Slack, Discord or another service listed at https://appriseit.com/services/. Use
    `-` to read the URL from standard input, which keeps it out of your shell history.

    \b
    Example:
      qd contacts add phone ntfys://ntfy.sh/TOPIC
    """
    check_name("contacts add", name)
    command = f"contacts add {name}"
    ping_ms = None if ping is None else _ping_interval_ms(ping)
    url = _read_url(command, url, is_ping=ping_ms is not None)
    service = scheme_of(url) if ping_ms else service_of(url)
    fields: dict[str, object] = {
        "name": name,
        "service": service,
        "builtin": not no_builtin,
        "ping_ms": ping_ms,
        "test": not no_test,
    }

    if ping_ms:
        purpose = f"is pinged every {span_text(ping_ms)}"
    elif no_builtin:
        purpose = "gets the alerts that name it"
    else:
        purpose = "gets the built-in alerts"
    if report is not None:
        times = _report_times(command, report, service, is_ping=ping_ms is not None)
        fields["report"] = msgspec.to_builtins(times)
        first_ms = next_time(times.schedule, times.timezone, round(time.time() * 1000)) or 0
        purpose = "gets only reports" if no_builtin else f"{purpose} and reports"
        purpose += f", the first on {local_text(first_ms, times.timezone)}"
    return run_async(_add(choose_mesh(scope), fields, url, purpose))


def _read_url(command: str, argument: str, *, is_ping: bool) -> str:
    """Returns the contact's URL from the argument, or from standard input for `-`. Raises Fail if the URL is invalid."""
    data = (
        read_value(command, "URL") if argument == STDIN else checked_value(command, "URL", argument.encode())
    )
    try:
        url = data.decode("utf-8-sig").strip()
    except UnicodeDecodeError:
        raise Fail(USAGE, f"{command}: the URL is not UTF-8; save it in that encoding") from None
    problem = new_url_problem(url, ping=is_ping)
    if problem:
        raise Fail(FAILED, f"{command}: {problem}")
    return url


def _report_times(command: str, schedule: str, service: str, *, is_ping: bool) -> ReportTimes:
    times = ReportTimes(" ".join(schedule.split()), timezone_name())
    try:
        check_timezone(times.timezone)
    except ValueError:
        fix = "set TZ for the command, such as TZ=Europe/Berlin"
        raise Fail(FAILED, f"{command}: --report: can't determine this machine's time zone; {fix}") from None
    problem = report_problem(times, service, is_ping=is_ping)
    if problem:
        raise Fail(USAGE, f"{command}: --report: {problem}")
    return times


def _ping_interval_ms(text: str) -> int:
    with as_usage_error("contacts add: --ping"):
        interval_ms = duration_ms(text)
    if not PING_MIN_MS <= interval_ms <= PING_MAX_MS:
        raise Fail(USAGE, f"contacts add: --ping {text}: out of range; use 5s to 1d")
    return interval_ms


async def _add(scope: Scope, fields: Fields, url: str, purpose: str) -> int:
    name = str(fields["name"])
    async with await connect_to_mesh(scope) as client:
        result = await store_value(
            client, await scope.signer(), "add_contact", fields, url.encode(), TEST_TIMEOUT_S, print_notice
        )
        tested = f"{result['target']} sent a test; " if fields["test"] else ""
        success_text = f"contact {name}: {tested}it is stored in mesh {client.mesh}, and {purpose}"
        status = print_outcome(scope, "contacts add", name, result, success_text)
        if status == OK and fields["builtin"]:
            for line in await missed_alerts(client, name):
                print_notice(line)
        return status


@contacts.command("test")
@click.argument("name", required=False, shell_complete=contact_names)
@scoped()
def test(scope: Scope, name: str | None) -> int:
    """Send a test notification to the contact NAME, or to every contact.

    \b
    Example:
      qd contacts test phone
    """
    return run_async(_test(choose_mesh(scope, changes=False), name))


async def _test(scope: Scope, name: str | None) -> int:
    async with await connect_to_mesh(scope) as client:
        rows = (await send_test(client, name))["rows"]
    if scope.json:
        print_json(
            [
                {
                    "name": row["name"],
                    "node": row["node"],
                    "error": row["error"],
                    "mesh": client.mesh,
                    "sent": row["error"] is None,
                }
                for row in rows
            ]
        )
    for row in rows:
        if row["error"] is not None:
            fix = "check the service, or replace the URL with `qd contacts add`"
            text = f"contact {row['name']}: {row['node']} could not send the test: {row['error']}; {fix}"
            print_notice(error_line(text, FAILED, None))
        elif not scope.json:
            print_text(f"contact {row['name']}: {row['node']} sent a test")
    return OK if rows and all(row["error"] is None for row in rows) else FAILED


@contacts.command("remove")
@click.argument("name", shell_complete=contact_names)
@scoped("yes", "timeout")
def remove(scope: Scope, name: str) -> int:
    """Remove the contact NAME, and delete its URL on every host. Warns if the spec uses the contact.

    \b
    Example:
      qd contacts remove phone
    """
    return run_async(remove_stored_value(choose_mesh(scope), "contact", name, removal_warnings))


async def warn_of_alert_gap(connect: Callable[[], Awaitable[Client]]) -> None:
    """Warns on stderr if a mesh's alerts would reach no contact, or if only one host can send them."""
    with log_and_ignore(logger, "listing the contacts", QuarterdeckError):
        _print_gaps(await (await connect()).fetch(CONTACTS))


def _print_gaps(listing: Listing[ListedContact]) -> None:
    for mesh, extras in (listing.more_by_mesh or {"": listing.more}).items():
        gap = AlertGap.read(extras.get(GAP))
        if gap is not None:
            print_notice(gap.sentence_for([mesh]) if mesh else gap.sentence)
