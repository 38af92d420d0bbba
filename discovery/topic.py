"""In-process publish/subscribe, which lets a component emit events without depending on their consumers."""

from collections.abc import Callable


class Topic[**P]:
    """An event source that calls its subscribers synchronously, in the order of subscription."""

    def __init__(self) -> None:
        self._subscribers: tuple[Callable[P, object], ...] = ()

    def subscribe(self, *subscribers: Callable[P, object]) -> None:
        """Registers callbacks for all future `publish` calls."""
        self._subscribers += subscribers

    def publish(self, *args: P.args, **kwargs: P.kwargs) -> None:
        """Calls every subscriber. If a subscriber raises, the exception propagates and the rest aren't called."""
        for subscriber in self._subscribers:
            subscriber(*args, **kwargs)
