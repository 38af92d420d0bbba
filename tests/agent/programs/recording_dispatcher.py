"""Dispatcher for tests of the engine: records the actions, and fails on request."""

from collections import deque

from agent.programs.reconciler.actions import Action


class LoggingDispatcher:
    """Records the actions without doing anything; fails on request."""

    def __init__(self) -> None:
        self.dispatched: list[Action] = []
        self._failures: deque[BaseException] = deque()

    def fail_next(self, why: BaseException, times: int = 1) -> None:
        """Has the next dispatches raise."""
        self._failures.extend([why] * times)

    async def dispatch(self, action: Action) -> None:
        if self._failures:
            raise self._failures.popleft()
        self.dispatched.append(action)
