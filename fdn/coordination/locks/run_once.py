"""`once`: runs a function once in the cluster, and stores its result."""

from collections.abc import AsyncGenerator, Awaitable, Callable, Generator

from fdn.consensus.machine import Compare, Operator, Property, Put
from fdn.coordination.key_value.kv import Kv
from fdn.coordination.locks.lock import Lock
from fdn.errors import BadRequest
from fdn.values.raw_values import bytes_of

__all__ = ("once",)


async def once(kv: Kv, lock: Lock, name: str, work: Callable[[], Awaitable[bytes | str | None]]) -> bytes:
    """Return the result of the first successful run of `work`. It is kept under `fdn.once/NAME` in the store.

    If `work` raises, or its node dies, the next caller runs it. So `work` must be safe to run again after a partial
    run.

    Args:
        kv: This node's key-value store.
        lock: Held while `work` runs.
        name: The cluster-wide name of the work.
        work: The function to run.

    Raises:
        BadRequest: The result is neither bytes nor text. The work counts as finished, with an empty result.
        DeadlineExceeded: Another node is running the work, and has not finished in time.
        Conflict: The lock was lost meanwhile, and another node may be running the work.
        Error: Any error that `Kv.put` raises.
    """
    key = f"fdn.once/{name}"
    entry = await kv.get(key)
    if entry is None:
        async with await lock.acquire() as held:
            entry = await kv.get(key)
            if entry is None:
                # No version is below 0, so this writes nothing. A cluster without a disk refuses it before the work.
                await kv.txn([Compare(key, Property.VERSION, Operator.LESS, 0)], [Put(key, b"")])
                returned: object = work()
                while isinstance(returned, Awaitable):
                    returned = await returned
                try:
                    result = b"" if returned is None else bytes_of(returned, "return bytes or a string from the work")
                except BadRequest as error:
                    if not isinstance(returned, Generator | AsyncGenerator):  # a generator's body has not run
                        await kv.put(key, b"", guard=held)
                        error.add_note("The work is recorded as finished, with an empty result.")
                    raise
                await kv.put(key, result, guard=held)
                return result
    return entry.value
