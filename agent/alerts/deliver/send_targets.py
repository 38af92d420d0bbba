"""Tracks delivery to each recipient of one URL. Apprise itself only reports whether all recipients succeeded."""

import contextlib
import hashlib
import smtplib
from collections.abc import Collection, Iterator
from typing import Any

from msgspec.structs import replace

from agent.alerts.records.send_attempt import SendFailure
from discovery.wording import some_names


class SendTargets:
    """Records which recipients accept a message. `done` has hashes of recipients to skip after an earlier attempt."""

    def __init__(self, done: Collection[str] = ()) -> None:
        self._done = done
        self._accepted: set[str] = set()
        self._failed: set[str] = set()
        self._refused: set[str] = set()
        """Addresses that the mail server has refused for good."""
        self._names: dict[str, str] = {}

    @contextlib.contextmanager
    def following(self, service: Any) -> Iterator[None]:
        """Hooks into smtplib or the Apprise service to record the result for each recipient."""
        plain_sendmail = smtplib.SMTP.sendmail

        def sendmail(smtp: smtplib.SMTP, sender: str, to: list[str], text: str) -> dict[str, Any]:
            to = [each for each in to if _digest(each) not in self._done]
            if not to:
                return {}
            try:
                refused = plain_sendmail(smtp, sender, to, text)
            except smtplib.SMTPRecipientsRefused as error:
                self._note_mail((), error.recipients)
                raise
            self._note_mail(set(to) - refused.keys(), refused)
            if refused:
                raise smtplib.SMTPRecipientsRefused(refused)
            return refused

        if hasattr(service, "smtp_host"):  # one mail may have several recipients, by `cc` and `bcc`
            self._names = {_digest(address): address for _, address in service.targets}
            self._failed = self._names.keys() - self._done
            smtplib.SMTP.sendmail = sendmail  # type: ignore[method-assign,assignment]
        elif len(service) > 1:
            targets = getattr(service, "targets", None) or getattr(service, "topics", None) or ()
            # Recipients are numbered, because a topic's name may be its only secret.
            self._names = {_digest(each): f"target {at}" for at, each in enumerate(targets, 1)}
            service.is_delivered = self._is_delivered
            service.mark_delivered = self._mark_delivered
        try:
            yield
        finally:
            smtplib.SMTP.sendmail = plain_sendmail  # type: ignore[method-assign]

    def _note_mail(self, accepted: Collection[str], refused: dict[str, tuple[int, bytes]]) -> None:
        self._accepted.update(map(_digest, accepted))
        self._names |= {_digest(address): address for address in refused}
        self._failed = (self._failed | set(map(_digest, refused))) - self._accepted
        self._refused.update(_digest(address) for address, (code, _) in refused.items() if code >= 500)

    def _is_delivered(self, key: object, per_message: bool = False) -> bool:
        """Apprise hook that returns True to skip the recipient `key`, because it needs no further attempt.

        Any other recipient is recorded as failed until its delivery is confirmed. Apprise also calls the hook with keys
        that aren't recipients, and that aren't recorded: an icon (`per_message`) and the whole text (a plain `object`).
        """
        is_done = _digest(key) in self._done
        if not is_done and not per_message and type(key) is not object:
            self._failed.add(_digest(key))
        return is_done

    def _mark_delivered(self, key: object, per_message: bool = False) -> None:
        if _digest(key) in self._failed:
            self._failed.remove(_digest(key))
            self._accepted.add(_digest(key))

    def with_targets(self, failure: SendFailure) -> SendFailure:
        """Adds the per-recipient results to a failure, if at least one recipient has the message."""
        if not self._accepted and not self._done:
            return failure
        is_refusal = (failure.status or 0) >= 400 and not failure.is_transient
        return replace(
            failure,
            done=tuple(sorted({*self._done, *self._accepted, *self._refused})),
            left_out=some_names([name for key, name in self._names.items() if key in self._failed]),
            is_final=is_refusal or (bool(self._failed) and self._failed <= self._refused),
        )


def _digest(target: object) -> str:
    return hashlib.sha256(repr(target).encode()).hexdigest()[:12]
