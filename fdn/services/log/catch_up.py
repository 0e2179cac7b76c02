"""Brings a node's catalog up to date from other members, which works without a consensus majority.

Members also pass on their *planned* streams, which their settings declare and which do not exist yet. Events of those
streams wait. A member gossips its plan, so that no publisher depends on a reply of that member. Only a very large plan
must be fetched.
"""

import asyncio
import contextlib
import random
from collections.abc import Awaitable, Callable, Mapping
from typing import Any, Final

import msgspec

from fdn.errors import Error
from fdn.services.log.catalog import LogCatalog
from fdn.services.log.records import LogMetadata
from fdn.values.backoff import Backoff

__all__ = ("CatalogCatchUp",)

_PAGE_RECORDS: Final = 200
_BACKOFF: Final = Backoff(0.1, 1.0)
_Planned = dict[str, tuple[str, ...]]  # subjects by stream


class CatalogCatchUp:
    """Compares the members' gossip with the catalog, and fetches what is missing.

    Args:
        send_request: Sends the request `fdn.stream.rows` with a payload to a member, and returns the reply.
        on_planned: Called with the name of a stream for which `planned` has changed.

    Attributes:
        wanted_serial: The highest serial that any member has gossiped. The death of that member does not lower it.
    """

    def __init__(
        self,
        catalog: LogCatalog,
        rng: random.Random,
        send_request: Callable[[str, Any], Awaitable[Any]],
        on_planned: Callable[[str], None],
    ) -> None:
        self._catalog = catalog
        self._rng = rng
        self._send_request = send_request
        self._on_planned = on_planned
        self.wanted_serial = 0
        self._serials: Mapping[str, int] = {}
        self._digests: Mapping[str, int] = {}
        self._plans: dict[int, _Planned] = {}  # by digest

    @property
    def is_behind(self) -> bool:
        """Whether a member knows a declaration that this node does not."""
        return self.wanted_serial > self._catalog.serial or bool(self._with_unread_plans())

    def planned(self, name: str) -> set[str]:
        """Return the subjects that other members are about to give a stream."""
        return {subject for plan in self._plans.values() for subject in plan.get(name, ())}

    def learn_plan(self, digest: int, planned: _Planned) -> None:
        """Record the planned streams that have this digest."""
        known = self._plans.setdefault(digest, {})
        if not planned.items() <= known.items():
            known.update(planned)
            for name in planned:
                self._on_planned(name)

    def on_gossip(self, serials: Mapping[str, int], digests: Mapping[str, int]) -> None:
        """Record each other member's serial, and the digest of its planned streams if it has any."""
        self._serials, self._digests = serials, digests
        self.wanted_serial = max([self.wanted_serial, *serials.values()])
        if not self.is_behind:
            for digest in sorted(self._plans.keys() - set(digests.values())):
                for name in self._plans.pop(digest):
                    self._on_planned(name)

    def page(self, after: str, planned: _Planned) -> tuple[int, list[LogMetadata], _Planned]:
        """Return the reply to `fdn.stream.rows`: the serial, and a page of the records after `after`.

        Only the first page carries the planned streams.
        """
        records = self._catalog.records
        names = sorted(name for name in records if name > after)[:_PAGE_RECORDS]
        return self._catalog.serial, [records[name] for name in names], {} if after else planned

    async def run(self) -> None:
        """Fetch until this node is not behind."""
        if not self._catalog.serial or self._with_unread_plans():  # otherwise the watch usually brings the change
            await self.pull()
        backoff_s = _BACKOFF.first_s
        while self.is_behind:
            await asyncio.sleep(backoff_s)
            backoff_s = _BACKOFF.after(backoff_s)
            if self.is_behind:
                await self.pull()

    async def pull(self) -> None:
        """Try once to copy the catalog from one of the members that know the most."""
        if not self._serials:
            return
        newest = max(self._serials.values())
        node = self._rng.choice(
            self._with_unread_plans() or [node for node, it in self._serials.items() if it == newest]
        )
        digest = self._digests.get(node)
        with contextlib.suppress(Error, ValueError):
            serial, records, planned = await self._fetch_page(node, "")
            while len(records) == _PAGE_RECORDS:
                self._catalog.learn(records)
                _, records, _ = await self._fetch_page(node, records[-1].name)
            self._catalog.learn(records, serial)
            if digest is not None:
                self.learn_plan(digest, planned)

    async def _fetch_page(self, node: str, after: str) -> tuple[int, list[LogMetadata], _Planned]:
        return msgspec.convert(
            await self._send_request(node, {"after": after}), tuple[int, list[LogMetadata], _Planned]
        )

    def _with_unread_plans(self) -> list[str]:
        """Return the members whose planned streams this node has not fetched yet."""
        return [node for node, digest in self._digests.items() if digest not in self._plans]
