"""The two commands of a host's turn in `qd patch`: the download before its drain, and the upgrade."""

from __future__ import annotations

import re
import shutil
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path

from agent.context.node_context import NodeContext
from agent.core.ops.job_args import PatchArgs
from agent.jobs.job_state import PACKAGES_CHARS
from agent.jobs.round_state import COMMAND_FOLDER, RoundFailed, RoundState
from agent.patches.package_state import PLAN_FILE, Plan, load
from agent.patches.patch_watch import patch_command
from discovery.wording import some_names

PACKAGES_KEPT = 1_000


class PatchRound:
    """`run_command(argv)` runs a command in the round's folder, and raises RoundFailed."""

    def __init__(
        self,
        context: NodeContext,
        folder: Path,
        state: RoundState,
        args: PatchArgs,
        run_command: Callable[[Sequence[str]], Awaitable[None]],
    ) -> None:
        self._context = context
        self._folder = folder
        self._state = state
        self._args = args
        self._run_command = run_command

    async def prepare(self) -> Plan:
        """Fetches lists and packages. Returns what the upgrade will do."""
        plan = await self._run("prepare")
        shutil.rmtree(self._folder / COMMAND_FOLDER, ignore_errors=True)  # the upgrade takes its place
        kept = f"kept back: {some_names(plan.kept_back, 4)}" if plan.kept_back else None
        self._state.output, self._state.remark = None, "; ".join(filter(None, (plan.note, kept))) or None
        return plan

    async def upgrade(self) -> None:
        """Installs the packages, and notes them, also if that fails."""
        try:
            await self._run("upgrade")
        finally:
            listed = map(str, (self._plan() or Plan()).packages)
            self._state.packages = list(dict.fromkeys([*self._state.packages, *listed]))[:PACKAGES_KEPT]

    async def _run(self, step: str) -> Plan:
        options = (f"--plan={self._folder / PLAN_FILE}", *["--security"] * self._args.security)
        try:
            await self._run_command(patch_command(self._context, step, *options))
        except RoundFailed as why:
            if self._state.status == 1 and (plan := self._plan()) is not None and plan.error:
                raise RoundFailed(why.result, plan.error) from None
            raise
        if (plan := self._plan()) is None:
            raise RoundFailed("refused", f"{self._folder / PLAN_FILE} can't be read")
        return plan

    def _plan(self) -> Plan | None:
        return load(self._folder / PLAN_FILE, Plan)


def packages_text(packages: Sequence[str], trouble: str = "", chars: int = PACKAGES_CHARS) -> str:
    """Returns as many packages as fit. Those come first whose name begins as a word of `trouble` does: `nginx-common` for
    `nginx.service`."""
    words = {_stem(word) for word in trouble.split()}
    ordered = sorted(packages, key=lambda package: _stem(package) not in words)
    texts = (some_names(ordered, most) for most in range(min(len(ordered), chars // 8), 1, -1))
    return next((text for text in texts if len(text) <= chars), some_names(ordered, 1)[:chars])


def _stem(name: str) -> str:
    return re.split(r"[^a-z]", name.lower(), maxsplit=1)[0] or name
