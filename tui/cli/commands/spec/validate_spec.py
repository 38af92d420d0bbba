"""`qd apply --check`: validates a spec offline, without keys or a mesh."""

from collections.abc import Iterator

from agent.alerts.evaluate.matchers import can_never_fire
from agent.spec.builtin_alerts import active_rules
from agent.spec.command_warnings import command_warnings
from agent.spec.lint import LintFinding, lint_spec
from agent.spec.parser import TABLES
from agent.spec.spec_file import FleetSpec
from agent.spec.spec_lines import with_line
from tui.cli.common import print_json, print_text
from tui.exit_codes import OK, USAGE, Fail
from tui.ops.scope import print_notice


def validate(path: str, text: str, spec: FleetSpec, *, as_json: bool) -> int:
    """Prints the result for a parsed spec. Raises Fail for an entry that `qd apply` would refuse to add."""
    warnings = []
    for finding in (*lint_spec(spec), *_alerts_that_never_fire(spec)):
        table = next(name for name, struct in TABLES.items() if isinstance(finding.entry, struct))
        number = getattr(spec, table).index(finding.entry) + 1
        message = with_line(finding.text, text, table, number)
        if finding.is_error:
            raise Fail(USAGE, f"{path}: {message}")
        warnings.append(message)
    warnings += command_warnings(spec)
    counts = {table: len(getattr(spec, table)) for table in TABLES}
    if as_json:
        print_json({"file": path, "entries": counts, "warnings": warnings})
        return OK
    for warning in warnings:
        print_notice(f"{path}: warning: {warning}")
    contents = ", ".join(f"{count} [[{table}]]" for table, count in counts.items() if count)
    print_text(f"{path} is valid: {contents or 'no entries'}")
    return OK


def _alerts_that_never_fire(spec: FleetSpec) -> Iterator[LintFinding]:
    entries = {alert.name: alert for alert in spec.alert}
    for rule in active_rules(spec.alert):
        reason = can_never_fire(rule)
        if reason and rule.name in entries:
            yield LintFinding(entries[rule.name], f"alert {rule.name}: {reason}", is_error=True)
