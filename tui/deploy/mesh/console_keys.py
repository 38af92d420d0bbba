"""Offers to authorize the ssh key used by `qd deploy` for opening the console over plain ssh.

Without this step the mesh knows only the operator key that Quarterdeck generated.
"""

import asyncio
import shlex
from collections.abc import Collection, Sequence

from tui.deploy.mesh.membership import MeshMembership
from tui.deploy.mesh.operator_commands import operators_command
from tui.deploy.ssh.login_key import LoginKey, shown
from tui.deploy.ssh.ssh_login import Ssh
from tui.ops.scope import Scope, print_notice
from tui.prompts import ask_yes

ROLE = "operate"


class ConsoleKeys:
    """Collects the ssh keys used in a deployment that have no role in the mesh yet, and grants them console access."""

    def __init__(self, scope: Scope, membership: MeshMembership) -> None:
        self._scope = scope
        self._membership = membership
        self._keys: dict[str, LoginKey] = {}
        self._has_unknown_key = False
        """True if the key of at least one ssh login couldn't be identified."""
        self._confirmed: bool | None = None
        """True if the user agreed to grant console access, False if the user declined, None before any prompt."""

    async def find(self, logins: Sequence[Ssh]) -> None:
        """Collects the public keys used by `logins`, except keys that the mesh already lists as operators."""
        for key in await asyncio.gather(*(ssh.login_key() for ssh in logins)):
            if key is None:
                self._has_unknown_key = True
            else:
                self._keys[key.fingerprint] = key
        await self._drop_listed()

    async def _drop_listed(self) -> None:
        """Drops the collected keys that already have a role, and revoked keys, which can't be granted again."""
        if not self._keys:
            return
        for fingerprint in await self._membership.operators():
            self._keys.pop(fingerprint, None)

    def ask(self, listed: Collection[str] = ()) -> None:
        """Asks once whether the collected ssh keys should get console access. Skips the fingerprints in `listed`."""
        for fingerprint in listed:
            self._keys.pop(fingerprint, None)
        if self._keys:
            names = " and ".join(key.label for key in self._keys.values())
            noun = "key" if len(self._keys) == 1 else "keys"
            question = f"let your ssh {noun} {names} use the console over ssh, with the role {ROLE}?"
            self._confirmed = ask_yes(question, default=True)

    async def grant(self, place: str, new_hosts: bool) -> None:
        """Grants console access to the ssh keys used in this deployment, if the user agreed.

        If the user wasn't asked, prints the command that grants access instead. For an unidentified key, that command is
        printed only if `new_hosts` is True. `place` holds the ssh arguments that open the console: `-p PORT
        operator@HOST`.
        """
        await self._drop_listed()
        if self._confirmed:
            for key in self._keys.values():
                await self._grant(key, place)
        elif self._confirmed is None and (self._keys or (self._has_unknown_key and new_hosts)):
            to_open = f"to open the console with `ssh {place}`, first allow"
            for key in self._keys.values():
                print_notice(f"{to_open} your ssh key: {self._command(key)}")
            if not self._keys:
                print_notice(
                    f"{to_open} your ssh key (FILE.pub is its public key file): {self._command(None)}"
                )

    async def _grant(self, key: LoginKey, place: str) -> None:
        reason = await self._membership.grant(key.commented, ROLE)
        if reason:
            print_notice(
                f"ssh key {key.label} can't use the console: {reason}; to try again: {self._command(key)}"
            )
            return
        has_identity_option = any(
            option.lower().startswith("identityfile") for option in self._scope.options["ssh_option"]
        )
        arguments = f"-i {shown(key.private)} {place}" if has_identity_option and key.private else place
        print_notice(f"ssh key {key.label} has the role {ROLE} now; open the console with `ssh {arguments}`")

    def _command(self, key: LoginKey | None) -> str:
        """Returns the command that grants the role to a key. None stands for a key that isn't known."""
        if key is None:
            name = "FILE.pub"
        elif key.file:
            name = shown(key.file)
        else:
            name = shlex.quote(key.commented)
        return operators_command(self._scope.home, self._membership.mesh, "grant", name, "--role", ROLE)
