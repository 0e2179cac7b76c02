"""Storage of the tuner's state as one metadata record. A lease fences the writes of the deciding node."""

import msgspec

from fdn.coordination.key_value.metadata_store import MetadataStore, StoredEntry
from fdn.coordination.locks.fenced_lease import FencedLease
from fdn.errors import Conflict
from fdn.services.tuning.requests import TuningState

__all__ = ("TuningStore",)

_LEASE = "fdn.tuning/decider"
_STATE = "fdn.tuning/state"


class TuningStore:
    """One reader's snapshot of the stored state. Its methods raise `fdn.Error` without a majority.

    Attributes:
        state: The state as it was read. Change it, and call `write`.
    """

    def __init__(self, metadata: MetadataStore, me: str) -> None:
        self._metadata, self._lease, self._entry = metadata, FencedLease(metadata, _LEASE, me), StoredEntry(_STATE)
        self.state = TuningState()

    @property
    def lease_holder(self) -> str:
        """The id of the deciding node, or empty."""
        return self._lease.holder

    async def read(self) -> None:
        """Read the lease and the state. An unreadable state stops the tuner, until an operator resumes it."""
        lease = await self._lease.read()
        self._entry = await self._metadata.read(_STATE)
        try:
            self.state = msgspec.json.decode(self._entry.value or b"{}", type=TuningState)
        except msgspec.DecodeError as error:
            self.state = TuningState(stopped=f"its stored state cannot be read: {error}")
        if lease is not None:
            self._lease.adopt(lease)

    async def check(self) -> None:
        """Raise `Conflict` if an operator or another decider has changed the state."""
        if (await self._metadata.read(_STATE)).revision != self._entry.revision:
            raise _changed()

    async def write(self, *, take_lease: bool = True) -> None:
        """Store the state. With `take_lease`, also take or keep the lease.

        Raises:
            Conflict: The state or the lease has changed since it was read.
        """
        encoded = msgspec.json.encode(self.state)
        if not (revision := await self._lease.write([self._entry], {_STATE: encoded}, take=take_lease)):
            raise _changed()
        self._entry = StoredEntry(_STATE, encoded, revision)


def _changed() -> Conflict:
    return Conflict("the state of self-tuning has just changed", hint="try again")
