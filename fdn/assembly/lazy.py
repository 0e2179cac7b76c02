"""`Lazy`: a kernel component that is imported and built at its first use, because many nodes never need it."""

import contextvars
from collections.abc import Awaitable, Callable

__all__ = ("Closer", "Lazy")

Closer = Callable[[], Awaitable[object]]


class Lazy[T]:
    """Holds a component that the first call of `get` builds. Use it only on the user's loop.

    `get` does not wait, so the message that needs the component is handled in its turn. Building must start no task or
    timer, and draw no random number. A simulation then does not depend on when the first use happens.

    Args:
        build: Imports and builds the component. It runs in a copy of the context in which `Lazy` was created.
        closers: The node's closers, which a stop pops from the end.

    Attributes:
        built: The component, or None before its first use.
    """

    def __init__(self, build: Callable[[], T], closers: list[Closer]) -> None:
        self._build = build
        self._context = contextvars.copy_context()
        self._closers = closers
        self._skipped: list[Closer] = []  # the closers whose turn came before the first use
        self.built: T | None = None

    def get(self) -> T:
        """Return the component. If a stopping node builds it late, its skipped closers run next."""
        if self.built is None:
            self.built = self._context.copy().run(self._build)
            self._closers += reversed(self._skipped)
        return self.built

    def add_closer(self, close: Callable[[T], Awaitable[object]]) -> None:
        """Add a closer to the node's closers. It builds nothing."""

        async def close_if_built() -> None:
            if self.built is None:
                self._skipped.append(close_if_built)
            else:
                await close(self.built)

        self._closers.append(close_if_built)
