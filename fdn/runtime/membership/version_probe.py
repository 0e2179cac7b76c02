"""The check of the cluster's versions before a node writes to a data directory that it has used before.

The handshake refuses a member of the wrong version, but by then a starting node has opened its stores. So the node
first greets its seeds in the role of a client, which changes no member list. A seed that stays silent decides nothing.
"""

import asyncio
import contextlib
import functools
from collections.abc import Callable, Sequence
from typing import Final

import msgspec

from fdn import __version__
from fdn.errors import VersionMismatch
from fdn.runtime.links.greeter import Greeter
from fdn.runtime.links.link import Link
from fdn.runtime.membership.join_attempt import coordination_endpoint
from fdn.runtime.membership.version_gate import version_refusal
from fdn.scopes.background import done_within
from fdn.transports.channel import Channel
from fdn.transports.transport import Batch, ConnectionEvent
from fdn.transports.wire.envelope import Envelope, Kind
from fdn.transports.wire.handshake import Identity, Refused, RefusedCode, Welcome
from fdn.values.entropy import random_bytes

__all__ = ("VersionProbe",)

_SEEDS_MAX: Final = 16
_WAIT_S: Final = 0.5  # the longest that silent seeds delay a start
_LISTEN_S: Final = 2.5  # members dial an absent seed every 1 to 2 s
_LIST_MEMBERS: Final = Envelope(Kind.CALL, "fdn.node.members", 1, body=msgspec.Raw(b"\xc0"))


class _MemberRow(msgspec.Struct):
    name: str
    status: str
    version: str = ""


class VersionProbe:
    """One check, on the control plane's loop.

    Args:
        greeter: Knows this node's identity, and checks the HELLOs of the nodes that dial it.
        make_link: `Link`, with its transport, settings, loop and rng filled in.
    """

    def __init__(self, greeter: Greeter, make_link: Callable[..., Link]) -> None:
        self._greeter = greeter
        self._make_link = make_link
        self._unanswered: set[Link] = set()
        self._ended = asyncio.Event()
        self._refusal = ""
        self._is_thorough = False

    async def check(self, seeds: Sequence[str], *, is_thorough: bool) -> None:
        """Ask the seeds which version the cluster has confirmed. The first answer ends the check.

        Args:
            seeds: Base addresses.
            is_thorough: Whether the cluster may have members that this version refuses. The check then needs a
                seed's member list. Without one, it waits for members that dial this node's bound address.

        Raises:
            VersionMismatch: This node cannot be a member of the cluster.
        """
        self._is_thorough = is_thorough
        name = self._greeter.identity.name
        greeter = self._greeter.as_client(Identity(f"{name}-{random_bytes(8).hex()}", name))
        dial = functools.partial(self._make_link, channel=Channel.COORDINATION, peer="", kept=False, greeter=greeter)
        links = [dial(endpoint=coordination_endpoint(seed), owner=self) for seed in seeds[:_SEEDS_MAX]]
        self._unanswered = set(links)
        self._greeter.on_wrong_version = self._refuse
        try:
            for link in links:
                link.open()
            await done_within(_LISTEN_S if is_thorough else _WAIT_S, self._ended.wait())
        finally:
            self._greeter.on_wrong_version = lambda reason: None
            for link in links:
                link.close("checked" if link.connection is not None else "")
        if self._refusal:
            raise VersionMismatch(f"this node cannot join: {self._refusal}", hint="its data_dir is unchanged")

    def _refuse(self, reason: str) -> None:
        if reason and not self._refusal:
            self._refusal = reason
            self._ended.set()

    def _give_up(self, link: Link) -> None:
        self._unanswered.discard(link)
        if not (self._unanswered or self._is_thorough):
            self._ended.set()

    # -- events from the links; see `LinkOwner`

    def on_link_open(self, link: Link, welcome: Welcome) -> None:
        self._refuse(version_refusal(self._greeter.identity.name, __version__, welcome.confirmed))
        if self._is_thorough:
            link.send_exempt(_LIST_MEMBERS)
        else:
            self._ended.set()

    def on_link_batch(self, link: Link, batch: Batch) -> None:
        for reply in (it for it in batch.envelopes if it.kind == Kind.REPLY):
            with contextlib.suppress(msgspec.DecodeError):
                for row in msgspec.msgpack.decode(reply.body, type=list[_MemberRow]):
                    # The seed may still list this node's former process.
                    if row.status in ("alive", "suspect") and row.version and row.name != self._greeter.identity.name:
                        self._refuse(version_refusal(row.name, row.version, ""))
                self._ended.set()

    def on_link_refused(self, link: Link, refused: Refused) -> None:
        if refused.code == RefusedCode.NO_COMMON_VERSION:
            self._refuse(refused.reason)
        self._give_up(link)

    def on_link_lost(self, link: Link, event: ConnectionEvent, was_open: bool, dropped: int) -> None:
        self._give_up(link)
