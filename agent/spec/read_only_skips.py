"""Finds the entries of a spec that select a read-only host, which skips them. Pure."""

from collections.abc import Iterator, Sequence

from agent.spec.selector import SelectableNode, read_selector
from agent.spec.spec_file import FleetSpec
from discovery.wording import some_names

NAMED_MAX = 20


def skipped_checks(spec: FleetSpec, host: SelectableNode) -> list[str]:
    """Returns the names of the enabled command checks that select a read-only host."""
    commands = (check for check in spec.check if check.command and check.enabled)
    return [check.name for check in commands if read_selector(check.on).matches(host)]


def skip_lines(spec: FleetSpec, read_only_hosts: Sequence[SelectableNode]) -> Iterator[str]:
    """Yields a preview line for each daemon, command check and patch window that selects read-only hosts."""
    entries = [(f"daemon {daemon.name}", daemon.on) for daemon in spec.daemon]
    entries += [(f"check {check.name}", check.on) for check in spec.check if check.command and check.enabled]
    entries += [(f"patch {window.name}", window.on) for window in spec.patch]
    for label, on in entries:
        names = sorted(host.name for host in filter(read_selector(on).matches, read_only_hosts))
        if names:
            yield f"{label}: skips read-only hosts: {some_names(names, NAMED_MAX)}"
