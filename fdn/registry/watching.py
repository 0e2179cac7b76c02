"""Watches of the registry. A watcher gets each changed instance once, in its latest state."""

import asyncio
import weakref
from collections.abc import Iterable

from fdn.registry.index import Change
from fdn.registry.instance import Instance

__all__ = ("Watch", "Watches")


class Watch:
    """An iterator over the current service instances and their changes. It ends when the node stops.

    A slow reader skips intermediate states, but always gets each instance's latest state. A discarded watch costs
    nothing.

    Attributes:
        service: The watched service; empty for all services.
    """

    def __init__(self, service: str, instances: Iterable[Instance]) -> None:
        self.service = service
        self._unread: dict[tuple[str, str, str], Change] = {
            (instance.service, instance.node, instance.client): Change(None, instance) for instance in instances
        }
        self._ready = asyncio.Event()
        self._ended = False

    def __repr__(self) -> str:
        return f"<watch {self.service!r} pending={len(self._unread)}>"

    def __aiter__(self) -> "Watch":
        return self

    async def __anext__(self) -> Change:
        while not self._unread:
            if self._ended:
                raise StopAsyncIteration
            self._ready.clear()
            await self._ready.wait()
        return self._unread.pop(next(iter(self._unread)))

    def put(self, change: Change) -> None:
        """Queue a change. The registry calls this method."""
        if self._ended:
            return
        key = change.instance.service, change.instance.node, change.instance.client
        unread = self._unread.pop(key, None)
        if unread is not None:
            change = Change(unread.before, change.after)
            if change.before == change.after:
                return  # the changes since the last read cancel out
        self._unread[key] = change
        self._ready.set()

    def end(self) -> None:
        """End the iteration after the queued changes."""
        self._ended = True
        self._ready.set()

    async def aclose(self) -> None:
        """End the iteration."""
        self._unread.clear()
        self.end()


class Watches:
    """All open watches of the registry."""

    def __init__(self) -> None:
        self._watches: weakref.WeakSet[Watch] = weakref.WeakSet()
        self._closed = False

    def add(self, watch: Watch) -> Watch:
        if self._closed:
            watch.end()
        self._watches.add(watch)
        return watch

    def notify(self, changes: Iterable[Change]) -> None:
        for watch in self._watches:
            for change in changes:
                if watch.service in ("", change.instance.service):
                    watch.put(change)

    def close(self) -> None:
        """End all watches. Idempotent."""
        self._closed = True
        for watch in self._watches:
            watch.end()
