"""Keeps two processes from running with one node id, as after a copied `data_dir` or a cloned machine.

Suppose that the original A runs, and its copy B starts at another address:

1. A member refuses B's HELLO with `ID_TAKEN` and A's address. That proves nothing yet: the node may have moved before
   its death was detected.
2. B *checks* that address: it dials once, and sends its HELLO in the role of a client. At its start, B also checks the
   address that its data directory has stored.
3. A finds its own id in that HELLO, and refuses it with `ID_TAKEN`. A also abandons any check of its own, so that not
   both processes stop.
4. B stops on that refusal. With keys, the refusing process must also hold the node's key. If no process with B's id
   replies, B keeps running.

Every node plays all three roles: `refusal_for` serves steps 1 and 3, `check` step 2, and `on_link_refused` step 4.
Two processes that advertise the same address cannot be told apart.
"""

import asyncio
import logging
import math
from collections.abc import Callable, Mapping
from typing import Final

from fdn.errors import Conflict
from fdn.runtime.links.greeter import Greeter
from fdn.runtime.links.link import Link
from fdn.topologies.swim import MemberClaim, Status
from fdn.transports.channel import Channel
from fdn.transports.transport import Batch, ConnectionEvent
from fdn.transports.wire.handshake import Hello, Identity, Refused, RefusedCode, Role, Welcome

__all__ = ("DUPLICATE_HINT", "DuplicateWatch", "lives_elsewhere")

_log = logging.getLogger(__name__)
DUPLICATE_HINT: Final = "give this node an empty data_dir and a name of its own, or stop the other process"
# a process that has refused its duplicate skips its own check for this long, or both could stop
_CHECK_HOLDOFF_S: Final = 1.0
_START_WAIT_S: Final = 0.5  # the longest that an unresponsive former address delays the start


def lives_elsewhere(identity: Identity, claim: MemberClaim | None) -> str:
    """Return the address at which membership believes the node alive, if it differs from `identity`; else ""."""
    if claim is None or claim.status is not Status.ALIVE or not identity.endpoints:
        return ""
    return _address(claim.endpoints) if _address(claim.endpoints) != _address(identity.endpoints) else ""


class DuplicateWatch:
    """Refuses duplicates, and finds out whether this process is one. It belongs to the control plane's loop.

    Args:
        greeter: Knows this node's identity.
        make_link: `Link`, with its transport, settings, loop and rng filled in.

    Attributes:
        conflict: Why this process must stop; None while it may run.
        on_conflict: Called once, when `conflict` is set.
    """

    def __init__(self, greeter: Greeter, loop: asyncio.AbstractEventLoop, make_link: Callable[..., Link]) -> None:
        self._greeter = greeter
        self._loop = loop
        self._make_link = make_link
        self._link: Link | None = None
        # Set when a check has ended, or `check_before_start` has waited long enough.
        self._checked = asyncio.Event()
        self._holdoff_until = -math.inf
        self.conflict: Conflict | None = None
        self.on_conflict: Callable[[Conflict], None] = lambda conflict: None

    def refusal_for(self, hello: Hello, claim: MemberClaim | None) -> Refused | None:
        """Return the refusal for a HELLO whose node id is in use at another address, or None.

        Args:
            claim: Membership's entry for the node id in the HELLO.
        """
        me, them = self._greeter.identity, hello.identity
        if self.conflict is not None:
            return Refused(RefusedCode.LEAVING, f"node {me.name!r} is stopping", retry=True)
        if them.node != me.node:
            address = lives_elsewhere(them, claim) if hello.role is Role.NODE else ""
            return (
                # True is `retry`: the member may only have moved. A refusal by the process with the same id has no
                # `retry`.
                Refused(RefusedCode.ID_TAKEN, _duplicate_message(them, address), True, endpoint=address)
                if address
                else None
            )
        address = _address(me.endpoints)
        # Our own id, from our own address or from none, is no duplicate: a node may dial itself as a seed.
        if _address(them.endpoints) in ("", address):
            return None
        if hello.role is Role.CLIENT:  # the duplicate's check: it stops on this refusal, so this process must go on
            self.close()
            if self._loop.time() >= self._holdoff_until:
                _log.warning("refused a duplicate: %s", _duplicate_message(them, address))
            self._holdoff_until = self._loop.time() + _CHECK_HOLDOFF_S
        return Refused(RefusedCode.ID_TAKEN, _duplicate_message(them, address), endpoint=address)

    def check(self, address: str) -> None:
        """Dial an address once, and set `conflict` if a process with this node's id replies."""
        if self._link is not None and self._link.endpoint == address:
            return
        if self.conflict is not None or self._loop.time() < self._holdoff_until:
            return
        self.close()
        self._checked.clear()
        identity = self._greeter.identity
        self._link = self._make_link(
            channel=Channel.COORDINATION,
            endpoint=address,
            peer=identity.node,
            kept=False,
            greeter=self._greeter.as_client(identity),
            owner=self,
        )
        self._link.open()

    async def check_before_start(self, address: str) -> None:
        """Check the address at which the data directory was used last, and wait briefly for the outcome."""
        self.check(address)
        timer = self._loop.call_later(_START_WAIT_S, self._checked.set)
        await self._checked.wait()
        timer.cancel()

    def close(self) -> None:
        """Abandon the check in progress. Idempotent."""
        if self._link is not None:
            self._link.close("checked" if self._link.connection is not None else "")
            self._link = None
            self._checked.set()

    # -- events from the link; see `LinkOwner`

    def on_link_refused(self, link: Link, refused: Refused) -> None:
        if refused.code == RefusedCode.ID_TAKEN:
            self._stop(link.endpoint)
        self.close()

    def on_link_open(self, link: Link, welcome: Welcome) -> None:
        self.close()

    def on_link_lost(self, link: Link, event: ConnectionEvent, was_open: bool, dropped: int) -> None:
        self.close()

    def on_link_batch(self, link: Link, batch: Batch) -> None:
        """Ignore the batch: only the handshake matters."""

    def _stop(self, address: str) -> None:
        """Set `conflict` and call `on_conflict`, because a process with this node's id runs at `address`."""
        self.conflict = Conflict(_duplicate_message(self._greeter.identity, address), hint=DUPLICATE_HINT)
        _log.error("this node stops: %s", self.conflict.message)
        self.on_conflict(self.conflict)


def _address(endpoints: Mapping[str, str]) -> str:
    return endpoints.get(Channel.COORDINATION.value, "")


def _duplicate_message(duplicate: Identity, address: str) -> str:
    return (
        f"node {duplicate.name!r} (id {duplicate.node}) already runs at {address}, and the process at "
        f"{_address(duplicate.endpoints)[:300]} has the same identity: a data_dir was copied, or a machine was cloned"
    )
