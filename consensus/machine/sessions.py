"""Client sessions. They cache each request's result, so that a retried request runs only once.

See dissertation section 6.3. A session's number is public: it shows in the session's keys and claims. The owner uses an
unguessable handle, so that no client can act in another's name, or end another's session.
"""

from collections.abc import Iterable, Iterator
from typing import Final

import msgspec

from fdn.consensus.identity import LogIndex
from fdn.consensus.machine.commands import Failure, FailureCode, OpenSession, Result, SessionCommand, TxnResult
from fdn.consensus.machine.limits import MachineLimits

__all__ = ("HANDLE_BITS", "MachineSession", "MachineSessions")

HANDLE_BITS: Final = 53  # above every session number, and exact in a double, for languages without 64-bit integers
_SHORT_BYTES: Final = 4096  # a result up to this size is always cached
_NO_HANDLE: Final = -1  # the handle of a session that no client can use


class MachineSession(msgspec.Struct, array_like=True):
    """One session in the replicated state.

    Attributes:
        number: The index of the command that opened the session.
        owner: A human-readable name.
        ttl_s: How long the session may go without a renewal.
        acknowledged: The client has received the results up to this sequence number.
        answers: The cached results of later requests, by sequence number.
        delay_s: The lock delay; see `OpenSession`.
        handle: The owner's secret; see `OpenSession`. -1 for a session that no client can use.
    """

    number: LogIndex
    owner: str
    ttl_s: float
    acknowledged: int = 0
    answers: dict[int, Result] = {}
    delay_s: float = 0.0
    handle: int = 0


class MachineSessions:
    """All sessions of a machine."""

    def __init__(self, limits: MachineLimits) -> None:
        self._limits = limits
        self._open: dict[LogIndex, MachineSession] = {}
        self._by_handle: dict[int, MachineSession] = {}
        self._cached_bytes = 0  # the size of all cached results

    def __len__(self) -> int:
        return len(self._open)

    def __contains__(self, number: LogIndex) -> bool:
        return number in self._open

    def get(self, number: LogIndex) -> MachineSession | None:
        """Return the open session with this number, or None."""
        return self._open.get(number)

    def by_handle(self, handle: int) -> MachineSession | None:
        """Return the open session with this handle, or None."""
        return self._by_handle.get(handle)

    def __iter__(self) -> Iterator[MachineSession]:
        """Iterate over the sessions in the order in which they were opened."""
        return iter(self._open.values())

    def open(self, index: LogIndex, command: OpenSession) -> Result:
        """Open a session. Return its handle, or the failure."""
        if command.handle in self._by_handle:  # a retry: the first reply was lost
            return command.handle
        if command.handle and command.handle.bit_length() != HANDLE_BITS:
            return Failure(FailureCode.MALFORMED, f"a session's handle has {HANDLE_BITS} bits")
        if not 0 < command.ttl_s <= self._limits.ttl_max_s:
            return Failure(
                FailureCode.TOO_MUCH, f"ttl_s={command.ttl_s:g} is not within 0 and {self._limits.ttl_max_s:g}"
            )
        if not 0 <= command.delay_s <= self._limits.ttl_max_s:
            return Failure(
                FailureCode.TOO_MUCH, f"delay_s={command.delay_s:g} is not within 0 and {self._limits.ttl_max_s:g}"
            )
        if len(command.owner) > self._limits.key_bytes_max:
            return Failure(FailureCode.TOO_MUCH, f"an owner's name may have {self._limits.key_bytes_max} characters")
        if len(self._open) >= self._limits.sessions_max:
            return Failure(FailureCode.TOO_MUCH, f"{self._limits.sessions_max} sessions are open")
        self._add(MachineSession(index, command.owner, command.ttl_s, delay_s=command.delay_s, handle=command.handle))
        return command.handle or int(index)

    def open_placeholder(self, index: LogIndex, owner: str, ttl_s: float) -> None:
        """Open a session that keeps expired sessions' locks during the lock delay. No client can renew or close it."""
        self._add(MachineSession(index, owner, ttl_s, handle=_NO_HANDLE))

    def _add(self, session: MachineSession) -> None:
        self._open[session.number] = session
        if session.handle != _NO_HANDLE:
            # A session that was opened with handle 0 uses its number as its handle.
            self._by_handle[session.handle or session.number] = session

    def close(self, number: LogIndex) -> MachineSession | None:
        """Remove a session. Return it, or None if it was not open."""
        session = self._open.pop(number, None)
        if session is None:
            return None
        self._cached_bytes -= sum(map(_result_bytes, session.answers.values()))
        if session.handle != _NO_HANDLE:
            del self._by_handle[session.handle or session.number]
        return session

    def admit(self, command: SessionCommand) -> tuple[MachineSession | None, Result]:
        """Deduplicate a request, and drop the cached results that it acknowledges.

        Returns:
            The session and None if the request must be applied now. Otherwise None, and the cached result or a
            `Failure`.
        """
        session = self._by_handle.get(command.session)
        if session is None:
            return None, Failure(FailureCode.NO_SESSION, "the session has ended, or never existed")
        # A client cannot acknowledge a request before sending it.
        acknowledged = min(command.acknowledged, command.sequence - 1)
        if acknowledged > session.acknowledged:
            # Visit the newly acknowledged numbers, unless the cache has fewer.
            is_jump = acknowledged - session.acknowledged > len(session.answers)
            for number in list(session.answers) if is_jump else range(session.acknowledged + 1, acknowledged + 1):
                if number <= acknowledged:
                    self._cached_bytes -= _result_bytes(session.answers.pop(number, None))
            session.acknowledged = acknowledged
        if command.sequence in session.answers:
            return None, session.answers[command.sequence]
        if command.sequence <= session.acknowledged:
            return None, Failure(
                FailureCode.ANSWERED, f"request {command.sequence} was already answered and acknowledged"
            )
        if len(session.answers) >= self._limits.window_max:
            return None, Failure(
                FailureCode.TOO_MUCH,
                f"{self._limits.window_max} answers of session {session.number} are unacknowledged",
            )
        return session, None

    def cache_result(self, session: MachineSession, sequence: int, result: Result) -> None:
        """Cache the result of a request that `admit` has admitted."""
        size = _result_bytes(result)
        if size > _SHORT_BYTES and self._cached_bytes + size > self._limits.answers_bytes_max:
            # Only a retry gets this failure; the caller still returns the full result to the first request.
            result, size = Failure(FailureCode.ANSWERED, f"it was carried out; {size} bytes were not kept"), 0
        session.answers[sequence] = result
        self._cached_bytes += size

    def load(self, sessions: Iterable[MachineSession]) -> None:
        """Replace the whole content with these sessions."""
        self._open, self._by_handle = {}, {}
        for session in sessions:
            self._add(session)
        self._cached_bytes = sum(_result_bytes(result) for it in self for result in it.answers.values())


def _result_bytes(result: Result) -> int:
    """Return the bytes of keys and values in a result. A small request may have a large result."""
    if not isinstance(result, TxnResult):
        return 0
    size = 0
    for rows in result.rows:
        for row in rows:
            size += len(row.key) + len(row.value)
    return size
