"""Finds the checks of a valid spec that may not do what their author wants. Pure."""

from collections.abc import Collection, Iterable, Iterator

from agent.protocol.ops.endpoint import is_loopback_host, parse_check_url
from agent.spec.selector import SelectableNode, read_selector
from agent.spec.spec_file import CheckSpec
from agent.text.masking import Source, mask


def check_warnings(checks: Iterable[CheckSpec], nodes: Collection[SelectableNode] = ()) -> Iterator[str]:
    """Yields a warning for each likely mistake in the checks. `nodes` are the mesh's nodes, or empty if unknown."""
    hosts = sorted(node.name for node in filter(read_selector("").matches, nodes))
    for check in checks:
        if nodes and check.on.strip() and not any(map(read_selector(check.on).matches, nodes)):
            yield f'check {check.name}: no host matches on = "{check.on}"; `qd nodes` lists them'
        if check.pause is not None and not (check.pause.timezone or check.timezone):
            yield f'check {check.name}: its `pause` is read in UTC; add a time zone, such as timezone = "Europe/Berlin"'
        if check.url is not None:
            yield from (f"check {check.name}: {warning}" for warning in _url_warnings(check, hosts))


def host_name_warnings(checks: Iterable[CheckSpec], nodes: Iterable[SelectableNode]) -> Iterator[str]:
    """Yields a warning for each check whose URL uses a node's short name, which may not resolve in DNS."""
    names = {node.name.lower() for node in nodes if "." not in node.name} - {"localhost"}
    for check in checks:
        host = parse_check_url(check.url).host.lower() if check.url else ""
        if host in names:
            yield (
                f"check {check.name}: {host} is looked up in DNS, not in the mesh; "
                f"if your hosts can't resolve it, use the address from `qd node {host}`"
            )


def _url_warnings(check: CheckSpec, hosts: list[str]) -> Iterator[str]:
    """Yields a warning for each likely mistake in a check of a URL. `hosts` only supplies a name for an example."""
    endpoint = parse_check_url(check.url or "")
    host = endpoint.connect_host
    is_local = is_loopback_host(host) or host in ("0.0.0.0", "::")
    if is_local and not check.on.strip():
        example = f'on = "node={hosts[0] if hosts else "NAME"}"'
        yield f"{host} is a different machine on each probing host; select one host, as in {example}"
    # Masking changes the URL only if a part of it looks like a secret.
    if check.url and mask(Source.CHECK_URL, check.url) != check.url:
        yield "its URL seems to contain a key, which every host can read in the spec; move it to `secrets`"
    if check.body and check.method is None:
        yield 'its `body` is sent with GET; add method = "POST", or method = "GET" if you mean that'
    if check.secrets and not endpoint.uses_tls:
        yield "its `secrets` are sent unencrypted over http://; use https://"
    elif check.secrets and not check.verify:
        yield "with `verify = false` its `secrets` go to any server that responds at that address"
