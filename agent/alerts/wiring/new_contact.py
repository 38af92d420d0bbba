"""Validates a new contact's URL and report option before storing the contact, and optionally sends a test message."""

from agent.alerts.route.contact_results import ContactResults
from agent.alerts.route.receivers import Receiver, ReceiverProblem
from agent.context.node_context import NodeContext
from agent.protocol.ops.secret_args import UNREACHED, AddContact
from agent.protocol.restrictions import READ_ONLY
from agent.secrets.contact_url import login_hint, url_problem
from discovery.errors import Refused
lazy from agent.alerts.deliver import notifiers
lazy from agent.alerts.reports.report_rules import report_problem


async def check_new_contact(context: NodeContext, args: AddContact, value: bytes) -> None:
    """Validates a new contact's URL, and raises Refused `bad_url` if this host can't use it.

    With `args.test`, also sends a test, and raises Refused `unreached` or `not_accepted` if that fails.
    """
    url = value.decode("utf-8", "replace")
    is_ping = args.ping_ms is not None
    problem = url_problem(url, ping=is_ping)
    if problem:
        raise Refused("bad_url", problem)
    if args.report is not None:
        problem = report_problem(args.report, args.service, is_ping=is_ping)
        if problem:
            raise Refused("malformed", f"--report: {problem}")
    receiver = Receiver(
        args.name, url, is_ping=is_ping, is_confined=context.settings.restriction == READ_ONLY
    )
    try:
        if args.test:
            await notifiers.notify(receiver, notifiers.contact_test(args.name, context.name, context.mesh))
        else:
            await notifiers.check_url(receiver)
    except ReceiverProblem as error:
        if error.bad_url:
            raise Refused("bad_url", str(error)) from error
        fix = login_hint(url) or "check the URL, or add it without a test with --no-test"
        code = UNREACHED if error.never_connected else "not_accepted"
        raise Refused(code, f"{context.name} could not send the test: {error}; {fix}") from error
    if args.test:
        current_hashes = {contact.sha256 for contact in context.folder.secrets.contacts.values()}
        ContactResults(context.journal).record(args.sha256, None, current_hashes)
