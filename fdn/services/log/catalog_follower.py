"""Keeps a node's catalog current: from consensus, and from other members while consensus fails.

The follower is in one of three states:

- Dormant: nothing shows that the cluster has a log. The follower does not use consensus, so it causes no bootstrap.
  `has_logs` ends this state for good.
- Following: it has read all metadata from consensus, and watches it.
- Pulling: consensus has no majority, or this member may not read its keys. The follower copies the catalog of a member,
  and tries consensus again.

In each state the catalog may be *behind*, for one of two reasons:

- A member gossips a higher serial, or an unknown plan. A *catch-up* then runs until the catalog has both.
- The metadata from this node's store is *unchecked*. It may be of a discarded history, until consensus has been read.
"""

import asyncio
import contextlib
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final

from fdn.errors import Denied, Error, Unreachable
from fdn.runtime.membership.view import View
from fdn.services.log.catalog import LogCatalog
from fdn.services.log.catch_up import CatalogCatchUp

if TYPE_CHECKING:
    from fdn.assembly.kernel import Kernel
from collections.abc import Coroutine, Mapping

from fdn.services.log.store_health import StoreRecord

__all__ = ("CatalogFollower",)

_RETRY_S: Final = 0.5
_TIMEOUT_SHARE: Final = 0.8  # of `calls.timeout_s`, so that the caller still gets the reason
_POLL_S: Final = 0.02
_FETCH_S: Final = 2.0  # the timeout for one page of a member's catalog


class CatalogFollower:
    """Follows the metadata of one kind of logs.

    Args:
        protocol: The name of the logs' protocol, which also names the request for a member's catalog.
        is_new_cluster: Returns whether the members show that consensus, and so any log, has never existed.
        on_planned: Called with the name of a log for which a member's plan has changed.
        on_changed: Called when `is_behind` may have changed without new gossip.
        on_reloaded: Called each time that all metadata has been read from consensus.

    Attributes:
        has_logs: Set once the cluster has a log, or is about to create one.
        has_unchecked_metadata: Whether the catalog has stored metadata, and no read of consensus has ended yet.
    """

    def __init__(
        self,
        kernel: "Kernel",
        catalog: LogCatalog,
        protocol: str,
        *,
        spawn: Callable[[Coroutine[Any, Any, None]], "asyncio.Task[None]"],
        is_new_cluster: Callable[[View], bool],
        on_planned: Callable[[str], None],
        on_changed: Callable[[], None],
        on_reloaded: Callable[[], None],
    ) -> None:
        self.catch_up = CatalogCatchUp(catalog, kernel.rng, self._fetch_catalog_page, on_planned)
        self.has_logs = asyncio.Event()
        self.has_unchecked_metadata = False
        self._kernel = kernel
        self._catalog = catalog
        self._protocol = protocol
        self._spawn = spawn
        self._is_new_cluster = is_new_cluster
        self._on_changed = on_changed
        self._on_reloaded = on_reloaded
        self._catching_up: asyncio.Task[None] | None = None

    def on_gossip(self, others: Mapping[str, StoreRecord]) -> None:
        """Take in the serials and plans that the other members gossip, by node id."""
        for record in others.values():
            if record.plan:
                self.catch_up.learn_plan(record.planned, record.plan)
        self.catch_up.on_gossip(
            {node: record.serial for node, record in others.items()},
            {node: record.planned for node, record in others.items() if record.planned},
        )
        if self.catch_up.wanted_serial:
            self.has_logs.set()

    def is_behind(self, view: View) -> bool:
        """Return whether a member or consensus may know a newer declaration."""
        return self.catch_up.is_behind or (self.has_unchecked_metadata and view.has_leader)

    def catch_up_if_behind(self) -> None:
        """Start a catch-up if a member knows more, unless one is running."""
        if self.catch_up.is_behind and (self._catching_up is None or self._catching_up.done()):
            self._catching_up = self._spawn(self.catch_up.run())
            self._catching_up.add_done_callback(lambda _: self._on_changed())

    async def find(self, is_found: Callable[[], bool], what: str) -> bool:
        """Return whether the catalog fulfils `is_found`. Only consensus, or a new cluster, can prove that it does not.

        Raises:
            Unreachable: This node cannot know. The message names `what`.
        """
        if is_found():
            return True
        try:
            async with asyncio.timeout(_TIMEOUT_SHARE * self._kernel.settings.calls.timeout_s):
                while not is_found() and not await self.has_read_catalog():  # noqa: ASYNC110
                    await asyncio.sleep(_POLL_S)
        except TimeoutError:
            text = f"node {self._kernel.identity.name} has not met its cluster, and cannot know its {what}"
            raise Unreachable(text, hint="start the other nodes; see `fdn members`") from None
        return is_found()

    async def has_read_catalog(self) -> bool:
        """Try to load every declaration that the cluster has acknowledged.

        Return whether the catalog can be relied on.
        """
        view = self._kernel.view()
        if not view.has_leader:
            return not self.has_logs.is_set() and self._is_new_cluster(view)
        try:
            await self._catalog.read_declarations()
        except Error as error:
            return isinstance(error, Denied)  # a member that may not read consensus must rely on gossip
        return True

    async def run(self) -> None:
        """Follow the catalog in consensus, and pull it from members whenever that fails."""
        await self.has_logs.wait()  # a cluster without logs needs no consensus
        while True:
            with contextlib.suppress(Error):
                await self._catalog.follow(await self._reload_catalog())
            await self.catch_up.pull()  # consensus has no majority, or this member may not read its keys
            await asyncio.sleep(_RETRY_S)

    async def _reload_catalog(self) -> int:
        """Reconcile all metadata with consensus, and return its revision."""
        try:
            revision = await self._catalog.read_all()
        finally:
            if self.has_unchecked_metadata:
                self.has_unchecked_metadata = False
                self._on_changed()
        self._on_reloaded()
        return revision

    async def _fetch_catalog_page(self, node: str, payload: Any) -> Any:
        return await self._kernel.host.run(
            self._kernel.control.send_request(
                node, f"{self._protocol}.rows", payload, self._kernel.control.stretched(_FETCH_S, [node])
            )
        )
