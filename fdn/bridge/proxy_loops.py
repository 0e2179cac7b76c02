"""Detects a ZeroMQ proxy that one bridge links both ways, so that each event circles for ever.

The events cannot show that, because a PUB may repeat a message. But a proxy passes subscriptions from its XPUB to its
XSUB. So the sockets for PUBs subscribe to a random prefix, the *probe*, and the socket for SUBs watches for it.
"""

import uuid
from typing import Final

from fdn.bridge.sockets import BridgeSocket
from fdn.messages.subject_matching import PatternTrie

__all__ = ("PROBE_START", "LoopDetector")

PROBE_START: Final = b"fdn.loop-probe "


class LoopDetector:
    """The probes of one socket for SUBs."""

    def __init__(self, socket: BridgeSocket) -> None:
        self._socket = socket
        self._unsent = [it for it in socket.all_ends if isinstance(it, BridgeSocket) and self._would_echo(it)]
        self._sources: dict[bytes, BridgeSocket] = {}  # by probe

    def on_subscribed(self, prefix: bytes) -> None:
        """Handle the subscription that the socket has just received."""
        if source := self._sources.get(prefix):
            self._socket.warn(
                "each event circles for ever, because a proxy passes it back to '%s'; "
                "link the proxy one way, or give the two directions different subjects",
                source,
            )
        # An XPUB program sees a probe. So it is sent only after an XSUB has passed on a subscription like the bridge's.
        elif not prefix and self._socket.source_type() == "XSUB":
            while self._unsent:
                probe = PROBE_START + uuid.uuid4().hex.encode()
                self._sources[probe] = self._unsent.pop()
                self._sources[probe].subscribe(probe)

    def _would_echo(self, source: BridgeSocket) -> bool:
        """Return whether an event that a proxy passes back to `source` would reach this socket again."""
        if source.options.kind != "pub":
            return False
        if not source.options.name:  # the message's topic becomes its subject
            return self._socket.options.topic != "none"
        scope = PatternTrie[bool]()
        scope.add(self._socket.options.name or ">", True)
        return bool(scope.matching(source.options.name))
