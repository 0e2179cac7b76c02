"""Back-pressure for PUSH programs: how the bridge learns whether receivers exist and have capacity.

Events have no back-pressure of their own. So a full PULL also subscribes in a second consumer group, its *full group*.
A PUSH counts the members of both groups, and waits while the counts are equal. That needs no further permission.
"""

import asyncio
import collections
from collections.abc import Iterable, Mapping
from typing import Final

from fdn.client.client import Client
from fdn.errors import Error, is_outage
from fdn.messages.offers import FULL_GROUP_SUFFIX

__all__ = ("AwaitedGroups", "ReceiverCounts", "full_group", "has_capacity")

_GROUP_CHARACTERS_MAX: Final = 100
_FORGOTTEN_MAX: Final = 256  # the departed groups whose return a PUSH recognises
_REFUSED_S: Final = 10.0  # how long the bridge stops polling a node that has refused the request


def full_group(group: str) -> str:
    """Return the group in which the full PULLs of a group subscribe."""
    return group[: _GROUP_CHARACTERS_MAX - len(FULL_GROUP_SUFFIX)] + FULL_GROUP_SUFFIX


def has_capacity(counts: Mapping[str, int]) -> bool:
    """Return whether each group has a member that is not full."""
    members = {full_group(group): count for group, count in counts.items()}
    return all(members.get(group, 0) > count for group, count in counts.items() if group.endswith(FULL_GROUP_SUFFIX))


class AwaitedGroups:
    """The consumer groups for which a PUSH waits, although its subject has other receivers.

    A group may have left for good, and must not stop the other receivers for ever. So each wait has a limit.
    Groups may also have ever new names. So a group that first appears during a wait, or after a wait in vain, is
    *unproven*: the PUSH gives it up without a wait. A group that returns under its name is proven.
    """

    def __init__(self, groups: Iterable[str]) -> None:
        self._groups = set(groups)
        self._absent_since: dict[str, float] = {}
        self._unproven: set[str] = set()
        self._forgotten = collections.deque[str](maxlen=_FORGOTTEN_MAX)

    def absent(self, counts: Mapping[str, int], now: float) -> list[str]:
        """Learn the groups of `counts`, and return the awaited groups that it lacks."""
        new = {it for it in counts.keys() - self._groups if it and not it.endswith(FULL_GROUP_SUFFIX)}
        if self._forgotten or self._absent_since:
            self._unproven |= new.difference(self._forgotten)
        self._groups |= new
        # While there is no receiver at all, the wait delays no other receiver, and so does not count.
        absent = sorted(self._groups - counts.keys()) if counts else []
        self._absent_since = {it: self._absent_since.get(it, now) for it in absent}
        return absent

    def give_up(self, absent_before: float) -> list[str]:
        """Forget and return the groups that have been absent since that time or longer, or are absent and unproven."""
        overdue = [it for it, since in self._absent_since.items() if since <= absent_before or it in self._unproven]
        self._groups.difference_update(overdue)
        self._unproven.difference_update(overdue)
        self._forgotten.extend(overdue)
        return overdue


class ReceiverCounts:
    """Fetches the number of receivers of one name from the node.

    `act` is the key of the request `fdn.node.receivers`: `call`, `publish` or `subscribe`.
    """

    def __init__(self, client: Client, act: str, name: str) -> None:
        self._client = client
        self._request = {act: name}
        self._next_request_at = 0.0

    async def fetch(self) -> dict[str, int] | None:
        """Return the counts by group, or None if the node is unreachable or refuses the request."""
        now = asyncio.get_running_loop().time()
        if now >= self._next_request_at:
            try:
                return await self._client.call(
                    "fdn.node.receivers", self._request, channel="coordination", retry=1, returns=dict[str, int]
                )
            except Error as error:
                if not is_outage(error):
                    self._next_request_at = now + _REFUSED_S
        return None
