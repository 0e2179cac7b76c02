"""Back-pressure for PUSH programs: how the bridge learns whether receivers exist and have capacity.

Events have no back-pressure of their own. So a full PULL also subscribes in a second consumer group, its *full group*.
A PUSH counts the members of both groups, and waits while the counts are equal. That needs no further permission.
"""

import asyncio
from collections.abc import Iterable, Mapping
from typing import Final

from fdn.client.client import Client
from fdn.errors import Error, is_outage
from fdn.messages.offers import FULL_GROUP_SUFFIX

__all__ = ("AwaitedGroups", "ReceiverCounts", "full_group", "has_capacity")

_GROUP_CHARACTERS_MAX: Final = 100
_UNSUPPORTED_S: Final = 10.0  # how long the bridge stops polling a node that has refused the request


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
    """

    def __init__(self, groups: Iterable[str]) -> None:
        self._groups = set(groups)
        self._absent_since: dict[str, float] = {}

    def absent(self, counts: Mapping[str, int], now: float) -> list[str]:
        """Learn the groups of `counts`, and return the awaited groups that it lacks."""
        self._groups.update(it for it in counts if it and not it.endswith(FULL_GROUP_SUFFIX))
        # While there is no receiver at all, the wait delays no other receiver, and so does not count.
        absent = sorted(self._groups - counts.keys()) if counts else []
        self._absent_since = {it: self._absent_since.get(it, now) for it in absent}
        return absent

    def give_up(self, absent_before: float) -> list[str]:
        """Forget and return the groups that have been absent since that time, or longer."""
        overdue = [group for group, since in self._absent_since.items() if since <= absent_before]
        self._groups.difference_update(overdue)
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
        """Return the counts by group, or None if the node does not report them. A node of 0.4.0 never does."""
        now = asyncio.get_running_loop().time()
        if now >= self._next_request_at:
            try:
                return await self._client.call(
                    "fdn.node.receivers", self._request, channel="coordination", retry=1, returns=dict[str, int]
                )
            except Error as error:
                if not is_outage(error):
                    self._next_request_at = now + _UNSUPPORTED_S
        return None
