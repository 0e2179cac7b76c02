"""One replica's storage of registers: its own, and the hints that it keeps for unreachable replicas."""

import math
from collections.abc import Iterator
from typing import Final

import msgspec

__all__ = ("NEVER", "CopiesFull", "Register", "RegisterStore", "Stamp")

Stamp = tuple[int, int]  # a version: a counter, and a number that no other write has; compared as a tuple


class Register(msgspec.Struct, frozen=True, array_like=True):
    """A value and its stamp.

    Attributes:
        stamp: The version of the write. It exceeds the stamp of every write that finished before this one began.
        value: None is a tombstone. A deletion is stored like any value, because the old value would otherwise return.
    """

    stamp: Stamp
    value: bytes | None


NEVER: Final = Register((0, 0), None)  # the register of a key that was never written


class CopiesFull(Exception):
    """The replica has no capacity for another key, or for a larger value."""


class RegisterStore:
    """One replica's registers and hints. Store a value only after it is on disk, because other nodes rely on it.

    Args:
        keys_max: The most keys, including deleted ones.
        hints_max: The most hints that are kept for other replicas.
        bytes_max: The bytes of all keys and values, in registers and hints together.
    """

    def __init__(self, keys_max: int, hints_max: int, bytes_max: float = math.inf) -> None:
        self._bytes_max = bytes_max
        self._size = 0
        self._keys_max = keys_max
        self._hints_max = hints_max
        self._own: dict[str, Register] = {}
        self._hints: dict[str, dict[str, Register]] = {}  # by the replica that they are for
        self._hint_count = 0

    def load(self, key: str) -> Register:
        """Return the latest value here, from this replica's registers or from any hint."""
        found = self._own.get(key, NEVER)
        for hints in self._hints.values():
            found = max(found, hints.get(key, NEVER), key=_stamp_of)
        return found

    def check(self, key: str, owner: str = "", value: bytes | None = None) -> None:
        """Check that a value fits, as a hint for `owner` or as this replica's own register.

        Raises:
            CopiesFull: A limit would be exceeded.
        """
        if owner:
            if self._hint_count >= self._hints_max and key not in self._hints.get(owner, {}):
                raise CopiesFull(f"{self._hints_max} hints are already stored for other replicas")
        elif len(self._own) >= self._keys_max and key not in self._own:
            raise CopiesFull(f"there are {self._keys_max} keys already")
        held = self._hints.get(owner, {}) if owner else self._own
        growth = _growth(held, key, value)
        if growth > 0 and self._size + growth > self._bytes_max:
            raise CopiesFull(f"registers and hints take {self._size} of {self._bytes_max} bytes already")

    def store(self, key: str, register: Register, owner: str = "") -> None:
        """Store a register, unless the stored one is at least as new.

        Args:
            key: The register's key.
            register: The value and its stamp.
            owner: The replica that the hint is for; empty for this replica.
        """
        held = self._hints.setdefault(owner, {}) if owner else self._own
        if owner and key not in held:
            self._hint_count += 1
        if register.stamp > held.get(key, NEVER).stamp:
            self._size += _growth(held, key, register.value)
            held[key] = register

    def owners(self) -> list[str]:
        """Return the replicas for which hints are kept."""
        return [*self._hints]

    def hints_for(self, owner: str) -> Iterator[tuple[str, Register]]:
        """Return the current hints for one replica."""
        return iter([*self._hints.get(owner, {}).items()])

    def own(self) -> list[tuple[str, Register]]:
        """Return this replica's registers."""
        return [*self._own.items()]

    def drop_hint(self, owner: str, key: str, stamp: Stamp) -> bool:
        """Drop a hint that its owner has acknowledged. Return False if the hint is missing, or a newer one has come."""
        hints = self._hints.get(owner, {})
        if key not in hints or hints[key].stamp > stamp:
            return False
        self._size -= len(key) + len(hints.pop(key).value or b"")
        self._hint_count -= 1
        if not hints:
            del self._hints[owner]
        return True

    @property
    def hint_count(self) -> int:
        """The number of hints that are kept for other replicas."""
        return self._hint_count


def _growth(held: dict[str, Register], key: str, value: bytes | None) -> int:
    former = held.get(key)
    return len(value or b"") + (len(key) if former is None else -len(former.value or b""))


def _stamp_of(register: Register) -> Stamp:
    return register.stamp
