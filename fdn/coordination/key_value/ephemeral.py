"""Keeps the lifetime of a key until the upgrade is confirmed, while the log has no operation for that.

The writer reads the key and its expiry record, and writes both again. The store gives an ephemeral key to the session
of its latest writer, so only the owner can keep such a key. An entry names its session by a number that the owner never
learns. The owner therefore remembers its keys.
"""

from collections.abc import Mapping
from typing import Any, Final

from fdn.errors import Conflict
from fdn.values.raw_values import EXPIRY_PREFIX

__all__ = ("OwnEphemeralKeys", "current_expiry", "lifetime_keys", "unconfirmed_error")

_KEY_BYTES_MAX: Final = 1024  # `MachineLimits.key_bytes_max`
_KEYS_MAX: Final = 65_536  # a forgotten key counts as another process's


class OwnEphemeralKeys(dict[str, None]):
    """An ordered set of keys, from the oldest write to the newest. A key may have been deleted or replaced since."""

    def note(self, key: str) -> None:
        """Record a write, even if its outcome is unknown."""
        self.pop(key, None)
        self[key] = None
        if len(self) > _KEYS_MAX:
            for oldest in list(self)[: _KEYS_MAX // 8]:
                self.pop(oldest, None)


def lifetime_keys(key: str) -> list[str]:
    """Return `key`, and the key of its expiry record if it can have one."""
    record = EXPIRY_PREFIX + key
    return [key, record] if len(record.encode()) <= _KEY_BYTES_MAX else [key]


def current_expiry(rows: Mapping[str, Any], key: str) -> Any:
    """Return the expiry record of `key` among rows of one revision, or None if the key does not expire."""
    record = rows.get(EXPIRY_PREFIX + key)
    return record if record is not None and key in rows and rows[key].modified == record.modified else None


def unconfirmed_error(key: str) -> Conflict:
    """Return the error for a write that cannot keep the lifetime of its key yet."""
    return Conflict(
        f"this write cannot keep the lifetime of {key!r} until the cluster's upgrade is confirmed",
        hint="run `fdn upgrade confirm`, or pass ttl=math.inf to make the key permanent",
        maybe_carried_out=False,
    )
