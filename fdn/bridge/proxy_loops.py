"""Detects a ZeroMQ proxy that one bridge links both ways, so that each event circles for ever.

The events cannot show that, because a PUB may repeat a message. But a proxy passes subscriptions from its XPUB to its
XSUB. So the sockets for PUBs subscribe to a random prefix, the *probe*, and the socket for SUBs watches for it.

An XPUB program sees a probe. So it is sent only while a loop is likely: an XSUB has subscribed to everything, as the
bridge does, and one message repeats quickly.
"""

import uuid
from typing import Final

from fdn.bridge.bodies import MessageParts
from fdn.bridge.sockets import BridgeSocket
from fdn.messages.subject_matching import PatternTrie

__all__ = ("PROBE_START", "LoopDetector")

PROBE_START: Final = b"fdn.loop-probe "
# A message is suspect if it repeats this often within `_SAMPLE_S`.
_REPEATS: Final = 20
_SAMPLE_S: Final = 5.0
_SAMPLE_BYTES: Final = 4096  # only a message's end is compared, because each round may add a topic before it


class LoopDetector:
    """The probes of one socket for SUBs.

    Attributes:
        is_watching: Whether `on_event` needs the socket's messages.
    """

    def __init__(self, socket: BridgeSocket) -> None:
        self._socket = socket
        self._unsent = [it for it in socket.all_ends if isinstance(it, BridgeSocket) and self._would_echo(it)]
        self._sources: dict[bytes, BridgeSocket] = {}  # by probe
        self.is_watching = False
        self._sample = b""
        self._sample_ends_at = 0.0
        self._repeats = 0

    def on_subscribed(self, prefix: bytes) -> None:
        """Handle the subscription that the socket has just received."""
        if source := self._sources.get(prefix):
            self._socket.warn(
                "each event circles for ever, because a proxy passes it back to '%s'; "
                "link the proxy one way, or give the two directions different subjects",
                source,
            )
        elif not prefix and self._unsent and self._socket.source_type() == "XSUB":
            self.is_watching = True

    def on_event(self, frames: MessageParts) -> None:
        """Handle a message for the SUBs, and send the probes if it has repeated often."""
        now = self._socket.loop.time()
        if now >= self._sample_ends_at:
            self._sample = frames[-1][-_SAMPLE_BYTES:]
            self._sample_ends_at = now + _SAMPLE_S
            self._repeats = 0
        elif frames[-1][-_SAMPLE_BYTES:] == self._sample:
            self._repeats += 1
        if self._repeats >= _REPEATS:
            self.is_watching = False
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
