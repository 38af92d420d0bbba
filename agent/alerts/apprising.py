"""Sends one notification through Apprise, in a subprocess (`python -m agent.alerts.apprising`).

Reads a `SendRequest` as JSON from stdin. If sending fails, the last line on stderr is a `SendFailure`, without the URL,
which may contain a password. An earlier line may have the service's login session (`AppriseStore`), which the agent
passes in again with the next message.

Incident services such as PagerDuty get the alert's id as the incident key, so that resolving the alert closes the right
incident. All other services get plain text without markup, truncated to their length limit.

During an upgrade, the running agent of the previous release starts this module by name.
"""

import bisect
import contextlib
import html
import importlib
import json
import os
import re
import signal
import socket
import sys
import time
from collections.abc import Callable
from functools import partial
from itertools import islice
from typing import Any, NoReturn

import msgspec
import requests
lazy import apprise
lazy from apprise import NotifyBase
lazy from apprise.plugins import N_MGR

from agent.alerts.deliver.incidents import (
    CLOSED_BY_ALIAS,
    close_by_alias,
    incident_key,
    incident_url,
    with_defaults,
)
from agent.alerts.deliver.send_sandbox import confine_sender
from agent.alerts.deliver.send_targets import SendTargets
from agent.alerts.deliver.send_watch import SendWatch, failure_of_error, failure_of_response
from agent.alerts.deliver.sessions import STORE_MAX_CHARS, STORE_PREFIX
from agent.alerts.records.send_attempt import TEST_ID, SendFailure, SendRequest
from agent.secrets.contact_url import PING_SCHEMES, scheme_of, url_problem
from agent.system.network.root_certificates import trust_host_and_mozilla
lazy from agent.alerts.deliver.apprise_store import AppriseStore

MARKDOWN_CHATS = ("discord", "guilded", "fluxer", "mmost", "mattermost", "zulip", "ryver", "nctalk")
"""Services that read every text as Markdown, though Apprise sends them plain text."""
MODULES = {
    "form": "custom_form", "json": "custom_json", "xml": "custom_xml", "mailto": "email", "mmost": "mattermost",
    "pover": "pushover", "tgram": "telegram",
}  # fmt: skip
"""Apprise's modules for common schemes that have another name than their module."""
MARKUP = re.compile(r"[\\`*_~]")
MENTION = re.compile(r"@(?=(?:everyone|here|channel|all)\b)")
SENDER = "Quarterdeck"
CONNECT_S = 10.0
RESPONSE_TIMEOUT_S = 30.0
PING_S = 8.0
TEST_OPEN_S = 5.0
"""Time for which the incident of a test stays open. Services open incidents asynchronously, and ignore an early close."""
ALL_TARGETS_S = 45
"""Time after which a partial delivery is reported, so that the result isn't lost when the agent kills this process."""
NTFY_BYTES = 3900
"""ntfy takes 4,096 bytes. Beyond that it refuses a message, or makes an attachment of it."""
NTFY_STYLES = {
    "failure": {"priority": "high", "tags": "rotating_light"},
    "success": {"priority": "default", "tags": "white_check_mark"},
    "info": {"priority": "default", "tags": "information_source"},
}
"""Priority and emoji of each type of notification. A high priority vibrates longer, and pops up."""
IGNORED_PING = re.compile(rb'\s*(?:OK \((not found|rate limited)\)|\{\s*"ok"\s*:\s*false\b)')
"""Matches HTTP 200 bodies with which Healthchecks and older Uptime Kuma versions say that a ping wasn't counted."""
PING_RESPONSE_BYTES = 32
THREAD_ID = re.compile(
    r"\A((?:https?://(?:\w+\.)?)?(?:discord|guilded|fluxer)[^?]*\?(?:.*&)?thread)_id=", re.IGNORECASE
)
"""Matches `thread_id=` in a Discord-style webhook URL. Apprise understands only `thread=`."""
CUT = "… (cut)"
MARKUP_CHARS = 16
"""Room for what Apprise puts between title and text."""


def main() -> int:
    request = msgspec.json.decode(sys.stdin.read(), type=SendRequest)
    targets = SendTargets(request.done)
    store: AppriseStore | None = None

    def report(failure: SendFailure) -> None:
        line = msgspec.json.encode(targets.with_targets(failure)).decode()
        print(f"\n{line}", file=sys.stderr, flush=True)

    def give_up(failure: SendFailure) -> NoReturn:
        report(failure)
        os._exit(1)

    def give_up_when_busy(failure: SendFailure) -> NoReturn:
        _return_store(store, targets.with_targets(failure))
        give_up(failure)

    def give_up_the_rest(*_: object) -> None:
        late = SendFailure("no response in time", unreached=True)
        if targets.with_targets(late).done:
            give_up(late)

    signal.signal(signal.SIGALRM, give_up_the_rest)
    signal.alarm(ALL_TARGETS_S)
    trust_host_and_mozilla()
    if request.is_confined:
        confine_sender()
    if request.action == "connect":
        exit_when_connected()
    try:
        if request.action == "ping":
            failure = ping(request.url)
        else:
            store = _open_store(request)
            failure = by_apprise(request, SendWatch(request.url, give_up_when_busy), targets, store)
            _return_store(store, failure and targets.with_targets(failure))
    except Exception as error:  # Reported to the agent by type only, because the message may quote the URL.
        failure = SendFailure(f"sending failed with {type(error).__name__}")
    if failure is not None:
        report(failure)
    return 0 if failure is None else 1


def _open_store(request: SendRequest) -> AppriseStore | None:
    """Restores Apprise's cache of login sessions from the request; None if the request has no such cache."""
    return None if request.store is None else AppriseStore(request.store)


def _return_store(store: AppriseStore | None, failure: SendFailure | None) -> None:
    """Prints Apprise's login session to stderr, so that the parent agent can reuse it for the next message.

    Logs out instead if the session data is too large, or may have caused `failure`, as a revoked token would.
    """
    if store is None:
        return
    saved = store.dump()
    is_session_good = failure is None or bool(failure.done) or failure.is_transient
    if not is_session_good or len(saved) > STORE_MAX_CHARS:
        store.end_session()
    elif saved:
        print(f"\n{STORE_PREFIX}{saved}", file=sys.stderr, flush=True)


def exit_when_connected() -> None:
    """Patches sockets so that this process exits successfully on connecting, before any data is sent.

    This tests reachability, although only Apprise knows the address behind a URL.
    """
    plain_connect = socket.socket.connect

    def connect(self: socket.socket, address: Any) -> NoReturn:
        plain_connect(self, address)
        os._exit(0)

    for name, instead in (("connect", connect), ("sendto", lambda *_: os._exit(0))):
        setattr(socket.socket, name, instead)


def ping(url: str) -> SendFailure | None:
    """Requests a heartbeat URL, reading only the start of the response. Returns the failure, or None on success."""
    try:
        with requests.get(url, headers={"User-Agent": SENDER}, timeout=PING_S, stream=True) as response:
            if not response.ok:
                return failure_of_response(response, url)
            with contextlib.suppress(OSError):  # without a text the status counts
                start = b"".join(islice(response.iter_content(), PING_RESPONSE_BYTES))
                ignored = IGNORED_PING.match(start)
                if ignored:
                    message = (ignored[1] or b"not ok").decode()
                    return SendFailure(
                        f"answered {response.status_code}, but didn't count it: {message}",
                        response.status_code,
                    )
            return None
    except OSError as error:
        return failure_of_error(error, url)


def by_apprise(
    request: SendRequest, watch: SendWatch, targets: SendTargets, store: AppriseStore | None
) -> SendFailure | None:
    """Sends a notification through Apprise, or only validates the URL if the request's action is `check`.

    Returns the failure, or None on success.
    """
    import apprise  # noqa: F401, PLC0415 - must load before `watch` takes over its logger

    with watch.watching():
        service = _configured_service(request.url)
        if service is None:
            return SendFailure(why_unusable(request.url), bad_url=True)
        if request.action == "check":
            problem = url_problem(request.url)
            return SendFailure(problem, bad_url=True) if problem else None
        if incident_key(service):
            is_sent = _send_incident(request, service, targets)
        else:
            if store is not None and service.persistent_storage:  # False for `?store=no`.
                store.install()
            is_sent = _send_message(request, service, targets)
    return None if is_sent else watch.failure("the service rejected it")


def _configured_service(url: str, **sender_names: Any) -> Any:
    """Returns the Apprise service for a URL, with the agent's timeouts and without retries; None for an invalid URL."""
    asset = apprise.AppriseAsset(async_mode=False, **sender_names)
    if scheme_of(url) in ("ntfy", "ntfys"):
        # The phone would download Apprise's default icon from GitHub, even with a self-hosted server.
        asset.image_url_mask = ""
    service = service_of(THREAD_ID.sub(r"\1=", url), asset)
    if service is None:
        return None
    # The agent does the retrying, and must see every failure.
    service.retry = 0
    service.optional = False
    if "cto=" not in url and "rto=" not in url:
        service.socket_connect_timeout = CONNECT_S
        service.socket_read_timeout = RESPONSE_TIMEOUT_S
    return service


def _send_incident(request: SendRequest, service: Any, targets: SendTargets) -> bool:
    """Opens or closes the alert's incident at a service such as PagerDuty. Returns True on success."""
    scheme = scheme_of(service.url())
    # The sender keeps Apprise's default name, which is part of some services' incident keys.
    service = _configured_service(incident_url(request, service, scheme)) or service
    body = _fitted_body(request, service, scheme, str)

    def close() -> bool:
        if scheme in CLOSED_BY_ALIAS:
            return close_by_alias(service, scheme, body)
        return _notify(service, targets, request.title, body, "success")

    if request.type == "success":
        return close()
    # Apprise's type "info" would open no incident, so tests and events get the type of their severity too.
    kind = "warning" if request.severity == "warning" else "failure"
    is_open = _notify(service, targets, request.title, body, kind)
    can_close = service.action == "map"  # With an action of the user's, closing would repeat that action.
    if is_open and request.id == TEST_ID and can_close:
        time.sleep(TEST_OPEN_S)
        return close()
    return is_open


def _send_message(request: SendRequest, service: Any, targets: SendTargets) -> bool:
    """Sends plain text to a chat, push, email or webhook service. Returns True on success."""
    scheme = scheme_of(service.url())
    url = request.url
    if scheme.startswith("ntfy"):
        url = with_defaults(url, NTFY_STYLES[request.type])
    service = _configured_service(url, app_id=SENDER, app_desc=SENDER)
    escape: Callable[[str], str] = str
    if scheme.startswith(MARKDOWN_CHATS) and "format=" not in request.url:
        escape = escaped
    body = _fitted_body(request, service, scheme, escape)
    return _notify(service, targets, escape(request.title), escape(body), request.type)


def _fitted_body(request: SendRequest, service: Any, scheme: str, escape: Callable[[str], str]) -> str:
    if "overflow=" in request.url:
        return request.body  # The user has chosen how Apprise handles long texts.
    return fitted(request.body, partial(fits, service, scheme, escape(request.title), escape))


def _notify(service: Any, targets: SendTargets, title: str, body: str, kind: str) -> bool:
    sender = apprise.Apprise(service, asset=service.asset)
    with targets.following(service):
        return bool(
            sender.notify(title=title, body=body, notify_type=kind, body_format=apprise.NotifyFormat.TEXT)
        )


def service_of(url: str, asset: Any) -> Any:
    """Returns the Apprise service for a URL, or None for an invalid URL.

    `Apprise.instantiate` is only the fallback: it imports all plugins, which doubles the time and memory per message.
    """
    plugin = plugin_of(scheme_of(url))
    if plugin is None or not plugin.enabled:
        return apprise.Apprise.instantiate(url, asset)
    arguments = plugin.parse_url(url.replace("/#", "/%23"))
    if not arguments:
        return None
    try:
        service = plugin(**{**arguments, "tag": set(), "asset": asset})
    except Exception:  # as in `instantiate`: each service refuses its arguments in its own way
        return None
    return service if service.enabled else None


def plugin_of(scheme: str) -> Any:
    """Returns the Apprise plugin class for a URL scheme such as `slack`, without importing all plugins.

    The plugin's module name is derived from the scheme. Returns None if that finds no plugin.
    """
    for name in (scheme, scheme.removesuffix("s")):
        try:
            module = importlib.import_module(f"apprise.plugins.{MODULES.get(name, name)}")
        except ImportError:
            continue
        classes: list[Any] = [each for each in vars(module).values() if isinstance(each, type)]
        for each in classes:
            if NotifyBase in each.__mro__ and scheme in each.schemas(each):
                return each
    return None


def why_unusable(url: str) -> str:
    """Returns an error message, with advice, for a URL that Apprise rejects."""
    scheme = scheme_of(url)
    if scheme in PING_SCHEMES:
        return (
            "Apprise knows no service at this URL; write ntfys://HOST/TOPIC for ntfy and jsons://HOST/PATH for a webhook, "
            "or add --ping 1m to have it requested regularly"
        )
    if scheme not in N_MGR:
        return f"Apprise knows no service {scheme}://; see https://appriseit.com/services/"
    plugin = N_MGR[scheme]
    if plugin.enabled:
        forms = [form.replace("{schema}", scheme) for form in plugin.templates]
        return f"incomplete URL for {plugin.service_name}; write it as {' or '.join(forms[:2]) or 'its manual says'}"
    required = plugin.requirements.get("packages_required") or ()
    packages = required if isinstance(required, str) else ", ".join(required)
    needs = f"the Python package {packages}, which this host lacks" if packages else "a desktop"
    return f"{plugin.service_name} needs {needs}; choose another service"


def fits(service: Any, schema: str, title: str, escape: Callable[[str], str], body: str) -> bool:
    """Returns True if the title and the escaped body are within the Apprise service's message size limit."""
    if schema.startswith("ntfy"):  # Apprise sends JSON in ASCII, of which ntfy takes twice as much
        return max(len(body.encode()), len(json.dumps(title + body)) // 2) <= NTFY_BYTES
    text = escape(body)
    max_chars = service.body_maxlen
    if service.title_maxlen <= 0 or service.overflow_amalgamate_title:  # The title counts towards the body.
        text += title
        max_chars -= MARKUP_CHARS
    # Assume the longest form that any service gets: HTML entities, CRLF, and UTF-16 code units.
    text = html.escape(text, quote=False).replace("\n", "\r\n")
    return bool(len(text.encode("utf-16-le")) // 2 <= max_chars)


def fitted(body: str, fit: Callable[[str], bool]) -> str:
    """Returns `body` if `fit(body)` is true, and otherwise as much of it as fits together with a note that it was cut."""
    if fit(body):
        return body
    length = bisect.bisect(range(len(body)), False, key=lambda chars: not fit(body[:chars] + CUT))
    return body[: max(0, length - 1)] + CUT


def escaped(text: str) -> str:
    """Escapes Markdown characters, and disables mentions such as `@everyone`."""
    return MENTION.sub("@\u200b", MARKUP.sub(r"\\\g<0>", text))


if __name__ == "__main__":
    sys.exit(main())
