"""The limits of the state machine. They affect the results of commands, so all members must use the same limits."""

import msgspec

__all__ = ("MachineLimits",)


class MachineLimits(msgspec.Struct, frozen=True):
    """The limits of commands. A command that exceeds one returns a `Failure`, and changes nothing.

    Attributes:
        key_bytes_max: Bytes of a key in UTF-8.
        value_bytes_max: Bytes of a value. Each value is in the log, in every snapshot and in memory on every voter.
        operations_max: Comparisons of one transaction, and operations of each of its branches.
        rows_max: Entries that one read returns. A longer result is truncated, and the caller continues at the next key.
        bytes_max: Bytes of all keys and values together.
        lines_bytes_max: Bytes of all waiters, holders and queue items, names included. After `OpenReserve`, waiters
            and holders may take an eighth more.
        sessions_max: Sessions that are open at a time.
        window_max: Results that are cached for one session until it acknowledges them.
        answers_bytes_max: Bytes of keys and values in the cached results of all sessions. Past it, only short results
            are cached: a client that retries after losing a longer result learns only that its request was applied.
        ttl_max_s: The longest TTL of a session.
    """

    key_bytes_max: int = 1024
    value_bytes_max: int = 1024 * 1024
    operations_max: int = 128
    rows_max: int = 1000
    bytes_max: int = 256 * 1024 * 1024
    lines_bytes_max: int = 64 * 1024 * 1024
    sessions_max: int = 65_536
    window_max: int = 256
    answers_bytes_max: int = 64 * 1024 * 1024
    ttl_max_s: float = 86_400.0

    def __post_init__(self) -> None:
        for name in self.__struct_fields__:
            if getattr(self, name) <= 0:
                raise ValueError(f"{name}={getattr(self, name)} is not a valid limit; give a positive number")
