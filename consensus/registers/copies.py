"""One replica's storage of registers: its own, and the hints that it keeps for unreachable replicas."""

import math
from collections.abc import Iterator
from typing import Final

import msgspec

__all__ = ("NEVER", "Copies", "CopiesFull", "Register", "Stamp")

Stamp = tuple[int, int]  # a counter, and a number that no other write has; compared as it stands


class Register(msgspec.Struct, frozen=True, array_like=True):
    """A value and its stamp.

    Attributes:
        stamp: Of the write that made it; larger than that of each write that was over before it began.
        value: None: it was deleted, which is a value like any other, or an old one would come back.
    """

    stamp: Stamp
    value: bytes | None


NEVER: Final = Register((0, 0), None)  # what is held of a key that was never written


class CopiesFull(Exception):
    """There is no room for another key, or for a larger value."""


class Copies:
    """One replica's registers and hints. Store a value only after it is on the disk, because other nodes rely on it.

    Args:
        keys_max: Keys at most, deleted ones among them.
        hints_max: Copies at most that are kept for others.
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
        for owed in self._hints.values():
            found = max(found, owed.get(key, NEVER), key=_stamp_of)
        return found

    def check(self, key: str, owner: str = "", value: bytes | None = None) -> None:
        """See whether there is room for a value.

        Raises:
            CopiesFull: There is none.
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
        """Hold it, unless what is held is later.

        Args:
            key: Its key.
            register: What to hold.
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

    def owed(self, owner: str) -> Iterator[tuple[str, Register]]:
        """Return the current hints for one replica."""
        return iter([*self._hints.get(owner, {}).items()])

    def own(self) -> list[tuple[str, Register]]:
        """Return this replica's registers."""
        return [*self._own.items()]

    def handed_over(self, owner: str, key: str, stamp: Stamp) -> bool:
        """The owner has it. Returns whether nothing later came meanwhile, so that it is gone here."""
        owed = self._hints.get(owner, {})
        if key not in owed or owed[key].stamp > stamp:
            return False
        self._size -= len(key) + len(owed.pop(key).value or b"")
        self._hint_count -= 1
        if not owed:
            del self._hints[owner]
        return True

    @property
    def hint_count(self) -> int:
        """Copies that are kept for others."""
        return self._hint_count


def _growth(held: dict[str, Register], key: str, value: bytes | None) -> int:
    former = held.get(key)
    return len(value or b"") + (len(key) if former is None else -len(former.value or b""))


def _stamp_of(register: Register) -> Stamp:
    return register.stamp
