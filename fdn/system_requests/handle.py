"""The base class of objects that users hold, such as `node.kv`, a lock, or `node.streams`."""

__all__ = ("Handle",)


class Handle:
    """An object with async methods, for which the blocking API variants return a blocking wrapper.

    `python3 -m tools docs --write` generates the types of that wrapper. It fails if a method of a node or client
    returns an object that has async methods and lacks this base class.
    """

    __slots__ = ()
    _NEEDS_LOCK = False  # whether the blocking wrapper admits only one thread at a time
    _THREAD_SAFE: tuple[str, ...] = ()  # methods that the blocking wrapper calls directly, on the caller's thread

    def _note_thread(self, thread: int) -> None:
        """Note that the blocking wrapper passes this handle to a thread."""

    async def _abandon(self) -> None:
        """Release in the background what an interrupted blocking caller holds through this handle."""
