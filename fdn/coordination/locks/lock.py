"""Locks: exclusive, or shared by readers."""

from typing import Any

from fdn.coordination.locks.claimable import Claimable
from fdn.coordination.locks.claims import ClaimService
from fdn.system_requests.handle import Handle

__all__ = ("Lock", "RwLock")


class Lock(Claimable):
    """A cluster-wide lock with a lease and a fencing token.

    ```python
    async with node.lock("nightly-job", ttl=10) as lock:
        await node.kv.put("report/latest", report, guard=lock)
    ```

    Waiters acquire the lock in request order. A dead holder's lock is free after `ttl` at the latest. `lock.state`
    turns `expired` before the next holder acquires the lock. Tokens increase from holder to holder.

    A paused holder or a delayed message can still write after the lease expires. Pass `guard=lock` to make the store
    refuse such writes. Pass `lock.token` to other protected systems, and make them reject older tokens.

    The lock is not reentrant. Its lease depends on the node's liveness, not on the task's.
    """

    _KIND = "lock"


class RwLock(Handle):
    """A read-write lock: many readers or one writer. Both sides have the guarantees of `fdn.Lock`.

    ```python
    lock = node.rwlock("catalogue")
    async with lock.shared():
        ...
    async with lock.exclusive():
        ...
    ```

    New readers queue behind a waiting writer. With `prefer_writers`, a writer also overtakes waiting readers.
    Release a shared hold before you request the exclusive one.
    """

    def __init__(self, claim_service: ClaimService, name: str, *, prefer_writers: bool = False, **times: Any) -> None:
        self._shared = Lock(claim_service, name, shared=True, **times)
        self._exclusive = Lock(claim_service, name, first=prefer_writers, **times)
        self._exclusive._blocks = self._shared._blocks  # a reader must not wait for itself as a writer

    def __repr__(self) -> str:
        return f"<rwlock {self._shared._spec.name!r}>"

    def shared(self) -> Lock:
        """Return the read lock."""
        return self._shared

    def exclusive(self) -> Lock:
        """Return the write lock. Release the read lock before acquiring it."""
        return self._exclusive
