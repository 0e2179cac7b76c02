"""Storage of the tuner's state as one metadata record. A lease fences the writes of the deciding node."""

import msgspec

from fdn.coordination.key_value.desired import DesiredRows, StoredRow
from fdn.coordination.locks.decider import Decider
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

    def __init__(self, rows: DesiredRows, me: str) -> None:
        self._rows, self._decider, self._row = rows, Decider(rows, _LEASE, me), StoredRow(_STATE)
        self.state = TuningState()

    @property
    def holder(self) -> str:
        """The id of the deciding node, or empty."""
        return self._decider.holder

    async def read(self) -> None:
        """Read the lease and the state. An unreadable state stops the tuner, until an operator resumes it."""
        lease = await self._decider.read()
        self._row = await self._rows.read(_STATE)
        try:
            self.state = msgspec.json.decode(self._row.value or b"{}", type=TuningState)
        except msgspec.DecodeError as error:
            self.state = TuningState(stopped=f"its stored state cannot be read: {error}")
        if lease is not None:
            self._decider.adopt(lease)

    async def check(self) -> None:
        """Raise `Conflict` if an operator or another decider has changed the state."""
        if (await self._rows.read(_STATE)).revision != self._row.revision:
            raise _changed()

    async def write(self, *, decides: bool = True) -> None:
        """Store the state. With `decides`, also take or keep the lease.

        Raises:
            Conflict: The state or the lease has changed since it was read.
        """
        encoded = msgspec.json.encode(self.state)
        if not (revision := await self._decider.write([self._row], {_STATE: encoded}, take=decides)):
            raise _changed()
        self._row = StoredRow(_STATE, encoded, revision)


def _changed() -> Conflict:
    return Conflict("the state of self-tuning has just changed", hint="try again")
