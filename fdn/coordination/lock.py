"""Locks: exclusive, or shared by readers."""

import functools

from fdn.consensus.claims import Enter, Kind
from fdn.coordination.claimable import Claimable
from fdn.coordination.claims import ClaimDesk
from fdn.durations import Duration

__all__ = ("Lock", "RwLock")


class Lock(Claimable):
    """One holder at a time in the whole cluster, as far as a lease can tell.

    ```python
    async with node.lock("nightly-job", ttl=10) as lock:
        await node.kv.put("report/latest", report, guard=lock)
    ```

    Guaranteed: turns come in the order of requests; a lock whose holder died is free after its `ttl` at the latest; a
    holder who can look (`lock.state`) knows that he lost it before anybody else gets it; each holder's token is larger
    than that of the one before.

    Not guaranteed: that a holder who was stopped, or whose message was under way for long, does not write beside the
    next one. No lock service can. Writes with `guard=lock` are refused then; give `lock.token` to whatever else the
    lock protects, and have it refuse smaller ones than it has seen.

    It does not let the same task in twice. Its holder is this node, so it is the node's silence that counts.
    """


class RwLock:
    """A lock that many readers may share, or one writer has: see `Lock` for what holds of both.

    ```python
    lock = node.rwlock("catalogue")
    async with lock.shared():
        ...
    async with lock.exclusive():
        ...
    ```

    Readers who come after a waiting writer wait for him; with `prefer_writers` he also passes those who waited before.

    Args:
        desk: This node's.
        name: The same as of `Lock`s of this name: it is one lock.
        ttl: See `Lock`.
        delay: See `Lock`.
        timeout: See `Lock`.
        prefer_writers: See above.
    """

    def __init__(
        self,
        desk: ClaimDesk,
        name: str,
        *,
        ttl: Duration | None = None,
        delay: Duration = 0.0,
        timeout: Duration | None = None,
        prefer_writers: bool = False,
    ) -> None:
        make = functools.partial(Lock, desk, ttl=ttl, delay=delay, timeout=timeout)
        self._shared = make(Enter(Kind.LOCK, name, shared=True))
        self._exclusive = make(Enter(Kind.LOCK, name, first=prefer_writers), beside=self._shared)

    def __repr__(self) -> str:
        return f"<rwlock {self._shared._wanted.name!r}>"

    def shared(self) -> Lock:
        """For readers."""
        return self._shared

    def exclusive(self) -> Lock:
        """For a writer. Whoever reads gives that back first."""
        return self._exclusive
