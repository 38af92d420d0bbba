"""The list of a mesh's contacts, without their URLs, and the warning that alerts may not be delivered."""

from collections.abc import Sequence
from typing import Annotated, Final, Literal

import msgspec

from agent.protocol.lists.list_spec import Doc, Listed, ListSpec, Mesh
from agent.protocol.lists.secrets import Keys
from agent.text.suggested_commands import with_mesh_option
from discovery.wording import some_names


class ListedContact(Listed, frozen=True, kw_only=True):
    name: Annotated[str, Doc("name of the contact")]
    mesh: Mesh = None
    service: Annotated[str, Doc("URL scheme, such as `ntfy`", kind="word")]
    builtin: Annotated[bool, Doc("true if the contact gets the built-in alerts")]
    ping_ms: Annotated[int | None, Doc("interval of a dead man's switch")] = None
    report: Annotated[str | None, Doc("report schedule")] = None
    report_timezone: Annotated[str | None, Doc("time zone of the report schedule")] = None
    by: Annotated[str, Doc("who issued the command")]
    at_ms: Annotated[int, Doc("when the contact was added")]
    last_sent_at_ms: Annotated[int | None, Doc("time of the last delivered notification, test or ping")] = (
        None
    )
    last_error: Annotated[str | None, Doc("why the last attempt failed", role="operate")] = None
    last_tried_at_ms: Annotated[int | None, Doc("when the last attempt ended")] = None
    keys: Keys = ()


CONTACTS = ListSpec(
    "contacts",
    ListedContact,
    "the contacts that alerts are sent to",
    identity=("mesh", "name"),
    other_meshes=None,
    timeout_s=2.0,
)
CLOCK_KEY: Final = "now_ms"
"""Key of the host's time in one host's response. The value is null if the host's clock is known to be wrong."""
GAP: Final = "alert_gap"
"""Key of the `AlertGap` in this list's response, and in the frames of the `watch` stream."""
GAPS: Final = "alert_gaps"
"""Key of the gaps by mesh, in a frame that a client has merged from several meshes."""


class AlertGap(msgspec.Struct, frozen=True):
    """The reason why alerts may not be delivered: they have no receiver, no host can send, or only one host can."""

    code: Literal["no_contact", "no_sender", "one_sender"]

    @classmethod
    def read(cls, value: object) -> AlertGap | None:
        """Decodes a response's warning that alerts may not be delivered.

        Returns None if the warning is absent or invalid, for example if a newer agent has sent an unknown reason code.
        """
        try:
            return msgspec.convert(value, cls)
        except msgspec.ValidationError:
            return None

    @property
    def sentence(self) -> str:
        return _SENTENCES[self.code]

    def sentence_for(self, meshes: Sequence[str]) -> str:
        """Returns the warning with the names of the affected meshes, for an operator of several meshes."""
        noun = "mesh" if len(meshes) == 1 else "meshes"
        return f"{noun} {some_names(meshes)}: {with_mesh_option(self.sentence, meshes[0])}"


NO_CONTACT = AlertGap("no_contact")
_SENTENCES = {
    "no_contact": "no contact would be notified of problems; add one: `qd contacts add NAME URL`",
    "no_sender": "no contact would be notified of problems: no host can send alerts; see `qd doctor` and `qd contacts test`",
    "one_sender": "only one host can send alerts, so its own failure may go unnoticed; "
    "add a host, or `qd contacts add NAME URL --ping 1m`",
}
