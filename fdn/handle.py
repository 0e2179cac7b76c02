"""The base class of objects that users hold, such as `node.kv`, a lock, or `node.streams`."""

__all__ = ("Handle",)


class Handle:
    """An object with coroutines, of which the blocking faces return a blocking form.

    `python3 -m tools docs --write` generates the types of that form. It fails if a verb returns an object that has
    coroutines and lacks this base class.
    """

    __slots__ = ()
    _NEEDS_TURNS = False  # a blocking form admits one thread at a time
    _THREAD_SAFE: tuple[str, ...] = ()  # methods that a blocking form calls directly
