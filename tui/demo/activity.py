"""Sets up the demo's sample services with ordinary signed operations, and causes a recurring incident.

A typo in its configuration crashes `payments` on web-1. The check `checkout` then fails, and the mesh notifies a webhook
that this process serves. The typo is fixed after a while, and comes back later.
"""

import asyncio
import logging
import re
from collections.abc import Awaitable

import msgspec

from agent.storage.upload import UploadSource
from discovery.errors import QuarterdeckError, Unreachable
from tui.client.client import Client
from tui.console.guide import Notice
from tui.demo.demo_fleet import LOOPBACK, Fleet, free_ports
from tui.demo.sample_hosts import HostState
from tui.demo.sample_service import VALID_SETTING, WORKLOADS
from tui.demo.tour import Tour
from tui.keys.signers import Signer
from tui.ops.apply_spec import find_target, read_current, send_spec
from tui.ops.op_result import OpResult
from tui.ops.put_artifact import put_artifact
from tui.ops.store_value import store_value

logger = logging.getLogger(__name__)

CONTACT = "phone"
ARTIFACT_COPIES = 3
TIMEOUT_S = 60.0
FIRST_INCIDENT_S = 8.0
BROKEN_S = 290.0
"""Duration of the incident. The typo is fixed just before the supervisor retries the crash-looping service."""
HEALTHY_S = 180.0
MISSPELLED_SETTING = "curency"
SERVERS = ("proxy", "shop", "payments", "database", "files", "cache")
"""The sample services that listen on a port."""
SPEC_HEADER = f"""# Demo hosts run only these sample programs:
# {", ".join(WORKLOADS)}.
# Try another `count` or `on`.
"""
SPECS = {
    "prod": """
[[daemon]]
name = "proxy"
command = ["proxy", "--port", "{proxy}", "--upstream", "{shop}"]
on = "kind=gateway"
all = true

[[daemon]]
name = "shop"
command = ["shop", "--port", "{shop}", "--upstream", "{database}"]
on = "node=web-1,web-2,web-3"
all = true

[[daemon]]
name = "payments"
command = ["payments", "--port", "{payments}", "--upstream", "{database}"]
on = "node=web-1"
all = true

[[daemon]]
name = "search"
command = ["search", "--upstream", "{database}"]
on = "node=web-2,web-3"
count = 1

[[daemon]]
name = "mailer"
command = ["mailer", "--upstream", "{database}"]
on = "node=web-1"
count = 1

[[daemon]]
name = "database"
command = ["database", "--port", "{database}"]
on = "node=db-1"
all = true

[[daemon]]
name = "files"
command = ["files", "--port", "{files}"]
on = "node=nas"
all = true

[[check]]
name = "checkout"
url = "http://127.0.0.1:{payments}/"
on = "node=web-1"
every = "3s"

[[check]]
name = "storefront"
url = "http://127.0.0.1:{proxy}/"
on = "node=gateway"
every = "10s"

[[check]]
name = "database"
url = "tcp://127.0.0.1:{database}"
on = "node=db-1"
every = "10s"

[[alert]]
name = "service failed"
for = "10s"
""",
    "edge": """
[[daemon]]
name = "cache"
command = ["cache", "--port", "{cache}", "--upstream", "{proxy}"]
on = "kind=gateway"
all = true

[[daemon]]
name = "archiver"
command = ["archiver", "--upstream", "{files}"]
on = "node=backup"
all = true

[[check]]
name = "cdn"
url = "http://127.0.0.1:{cache}/"
on = "node=edge-1"
every = "10s"
""",
}
"""The spec of each mesh, with a placeholder for the port of each of `SERVERS`."""


class WebhookBody(msgspec.Struct):
    """The fields that the demo reads from the JSON body of a webhook notification."""

    title: str
    message: str


def _require_success(outcome: OpResult) -> None:
    if outcome["result"] not in ("done", "accepted"):
        raise QuarterdeckError(f"{outcome['target']}: {outcome['reason']}")


class DemoActivity:
    """Runs the sample services and the scripted incident on a booted fleet.

    Notifications and setup errors are shown in the console's tour panel and on stderr.
    """

    def __init__(self, fleet: Fleet, signer: Signer, tour: Tour) -> None:
        self._fleet = fleet
        self._signer = signer
        self._tour = tour
        self._ports = dict(zip(SERVERS, free_ports(len(SERVERS)), strict=True))

    async def run(self) -> None:
        """Sets up the meshes, then repeats the incident until cancelled."""
        self._configure_payments(VALID_SETTING)
        webhook = await asyncio.start_server(self._handle_webhook, LOOPBACK, 0)
        try:
            _, port = webhook.sockets[0].getsockname()
            url = f"json://{LOOPBACK}:{port}/"
            steps = [self._apply_spec(mesh) for mesh in SPECS]
            steps += [self._add_contact(mesh, url) for mesh in SPECS]
            await asyncio.gather(*map(self._report_errors, steps))

            await asyncio.sleep(FIRST_INCIDENT_S)
            # A new file has a single copy for a moment, which the console's first poll would show as a problem.
            await self._report_errors(self._store_prices())
            while True:
                self._configure_payments(MISSPELLED_SETTING)
                await asyncio.sleep(BROKEN_S)
                self._configure_payments(VALID_SETTING)
                await asyncio.sleep(HEALTHY_S)
        finally:
            webhook.close()

    def _configure_payments(self, setting: str) -> None:
        folder = HostState(self._fleet.home.node_dir("prod", "web-1")).folder
        (folder / "payments.conf").write_text(f"{setting} = EUR\n")

    async def _handle_webhook(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Handles one HTTP request to the demo's webhook, and shows the notification in its body."""
        try:
            async with asyncio.timeout(TIMEOUT_S):
                head = await reader.readuntil(b"\r\n\r\n")
                length = re.search(rb"(?i)content-length: *(\d{1,6})\r", head)
                data = await reader.readexactly(int(length[1]) if length else 0)
            body = msgspec.json.decode(data, type=WebhookBody)
            writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\nConnection: close\r\n\r\n")
            text = body.message.replace("\nReason: ", ": ", 1)  # The panel is wide, but has few lines.
            self._show(Notice(f"Notification received by contact {CONTACT}", body.title, text))
        except (OSError, EOFError, asyncio.LimitOverrunError, msgspec.MsgspecError) as error:
            logger.debug("ignoring a request that is no notification: %s", type(error).__name__)
        finally:
            writer.close()

    def _show(self, notice: Notice) -> None:
        self._tour.add_notice(notice)
        self._fleet.print_line(f"{notice.source}: {notice.title}")

    async def _report_errors(self, work: Awaitable[None]) -> None:
        try:
            await work
        except (QuarterdeckError, OSError) as error:
            logger.debug("a setup step failed: %s", type(error).__name__)
            self._show(Notice("Demo setup failed", str(error), "Quit and start the demo again."))

    def _client(self, mesh: str) -> Client:
        for node in self._fleet.nodes:
            if node.mesh == mesh and node.is_running() and node.client is not None:
                return node.client
        raise Unreachable(f"mesh {mesh}: no node is running")

    async def _apply_spec(self, mesh: str) -> None:
        client = self._client(mesh)
        target = await find_target(client, await client.nodes(mesh), mesh)
        current = await read_current(target, TIMEOUT_S)
        text = SPEC_HEADER + SPECS[mesh].format_map(self._ports)
        _require_success(await send_spec(target, current, text, self._signer, TIMEOUT_S))

    async def _add_contact(self, mesh: str, url: str) -> None:
        client = self._client(mesh)
        fields = {"name": CONTACT, "service": "json", "builtin": True, "ping_ms": None, "test": False}
        outcome = await store_value(
            client, self._signer, "add_contact", fields, url.encode(), TIMEOUT_S, self._fleet.print_line
        )
        _require_success(outcome)

    async def _store_prices(self) -> None:
        """Uploads a replicated sample file, so that the user can try the Chains view and the operations on replicas."""
        path = self._fleet.home.state / "prices.csv"
        path.write_text("".join(f"{article},{article * 7 % 90}.50\n" for article in range(2000)))
        source = UploadSource(path)
        try:
            source.compute_hash()
            await put_artifact(self._client("prod"), self._signer, source, path.name, ARTIFACT_COPIES)
        finally:
            source.close()
