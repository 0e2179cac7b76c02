"""The receiver of `fdn.bulk`: reassembles messages from their chunks, in bounded memory. Pure.

Memory grows only with the bytes that have arrived. The limits apply to the announced sizes, so that every accepted
transfer can finish.

The driver's duties:

1. Call `on_piece` for each chunk from a live member. Send the reply, and deliver a completed message.
2. Call `on_gone` when a member is dead or has left.
3. Call `tick` when `next_deadline()` has come.
"""

import collections
from typing import Final

from blake3 import blake3

from fdn._dataclass import dataclass
from fdn.runtime.bulk.messages import DIGEST_BYTES, Ack, Piece, Refuse, RefuseCode
from fdn.runtime.bulk.settings import BulkSettings
from fdn.topologies.errors import RemoteProtocolError

__all__ = ("BulkReceiver", "BulkReceiverStats", "Reassembled")

_DONE_MAX: Final = 64  # completed transfers remembered per peer, to recognise a retransmitted last chunk


@dataclass(frozen=True, slots=True)
class Reassembled:
    """A completely received message. The caller owns `body`."""

    peer: str
    protocol: str
    body: bytearray


@dataclass(frozen=True, slots=True)
class BulkReceiverStats:
    """Counters and current sizes of incoming bulk transfers."""

    delivered: int  # messages that came whole
    pieces: int  # chunks with new data
    repeated: int  # duplicate or out-of-order chunks
    refused: int
    expired: int  # transfers dropped after a timeout or the loss of their peer
    held: int  # transfers that are incomplete now
    held_bytes: int  # bytes received of incomplete transfers


class _Assembly:
    """An incomplete transfer: the bytes received so far, and their running digest."""

    __slots__ = ("body", "expires", "hasher", "protocol", "size")

    def __init__(self, piece: Piece) -> None:
        self.protocol = piece.protocol
        self.size = piece.size
        self.body = bytearray()
        self.hasher = blake3()
        self.expires = 0.0


class BulkReceiver:
    """Reassembles the incoming transfers of all peers.

    Args:
        settings: Limits and timeouts.
    """

    def __init__(self, settings: BulkSettings) -> None:
        self._settings = settings
        self._held: dict[str, dict[int, _Assembly]] = {}
        self._done: dict[str, collections.deque[tuple[int, int]]] = {}  # (transfer, size)
        self._announced = 0
        self._n_delivered = self._n_pieces = self._n_repeated = self._n_refused = self._n_expired = 0

    def on_piece(self, peer: str, piece: Piece, now: float) -> tuple[Ack | Refuse, Reassembled | None]:
        """Process one chunk from a peer.

        Returns:
            The reply to send, and the reassembled message if this chunk completed it.

        Raises:
            RemoteProtocolError: The chunk violates the protocol. Its transfer is dropped.
        """
        self._check(peer, piece)
        transfer = piece.transfer
        assembly = self._held.get(peer, {}).get(transfer)
        if assembly is None:
            if (transfer, piece.size) in self._done.get(peer, ()):
                self._n_repeated += 1
                return Ack(transfer, piece.size), None  # our Ack of the last chunk was lost
            code = self._objection(peer, piece)
            if code is not None:
                self._n_refused += 1
                return Refuse(transfer, code), None
            if piece.offset:  # the transfer has expired, or began before our start: ask the sender to restart it
                self._n_repeated += 1
                return Ack(transfer, 0), None
            assembly = self._begin(peer, piece)
        assembly.expires = now + self._settings.stale_s
        if piece.offset != len(assembly.body):
            self._n_repeated += 1
            return Ack(transfer, len(assembly.body)), None
        assembly.body += piece.data
        assembly.hasher.update(piece.data)
        self._n_pieces += 1
        if len(assembly.body) < assembly.size:
            return Ack(transfer, len(assembly.body)), None
        self._drop(peer, transfer)
        if assembly.hasher.digest() != piece.digest:
            self._n_refused += 1
            return Refuse(transfer, RefuseCode.CORRUPT), None
        self._done.setdefault(peer, collections.deque(maxlen=_DONE_MAX)).append((transfer, piece.size))
        self._n_delivered += 1
        return Ack(transfer, piece.size), Reassembled(peer, assembly.protocol, assembly.body)

    def on_gone(self, peer: str) -> None:
        """Drop all transfers of a member that is dead, has left or is forgotten."""
        for transfer in list(self._held.get(peer, ())):
            self._drop(peer, transfer)
            self._n_expired += 1
        self._done.pop(peer, None)

    def tick(self, now: float) -> None:
        """Drop the transfers that have received no chunk for `stale_s`."""
        stale = [
            (peer, transfer)
            for peer, assemblies in self._held.items()
            for transfer, assembly in assemblies.items()
            if assembly.expires <= now
        ]
        for peer, transfer in stale:
            self._drop(peer, transfer)
            self._n_expired += 1

    def next_deadline(self) -> float | None:
        """Return the time at which `tick` is due, or None without incomplete transfers."""
        return min((one.expires for held in self._held.values() for one in held.values()), default=None)

    def stats(self) -> BulkReceiverStats:
        assemblies = [assembly for held in self._held.values() for assembly in held.values()]
        return BulkReceiverStats(
            delivered=self._n_delivered,
            pieces=self._n_pieces,
            repeated=self._n_repeated,
            refused=self._n_refused,
            expired=self._n_expired,
            held=len(assemblies),
            held_bytes=sum(len(assembly.body) for assembly in assemblies),
        )

    def _check(self, peer: str, piece: Piece) -> None:
        """Raise `RemoteProtocolError` if a chunk is invalid, or contradicts the earlier chunks of its transfer."""
        end = piece.offset + len(piece.data)
        assembly = self._held.get(peer, {}).get(piece.transfer)
        if end > piece.size:
            flaw = f"bytes up to {end} of a message of {piece.size}"
        elif len(piece.digest) != (DIGEST_BYTES if end == piece.size else 0):
            flaw = f"a digest of {len(piece.digest)} bytes at {end} of {piece.size}"
        elif assembly is not None and (assembly.size, assembly.protocol) != (piece.size, piece.protocol):
            flaw = (
                f"{piece.size} bytes of {piece.protocol} in a transfer of {assembly.size} bytes of {assembly.protocol}"
            )
        else:
            return
        if assembly is not None:
            self._drop(peer, piece.transfer)
        raise RemoteProtocolError(f"piece of bulk transfer {piece.transfer} from {peer}: {flaw}")

    def _objection(self, peer: str, piece: Piece) -> RefuseCode | None:
        """Return why a new transfer would exceed a limit, or None if it is accepted."""
        settings, held = self._settings, self._held.get(peer, {})
        if piece.size > min(settings.transfer_bytes_max, settings.taken_bytes_max, settings.taken_total_bytes_max):
            return RefuseCode.TOO_LARGE
        announced = sum(assembly.size for assembly in held.values())
        if (
            len(held) >= settings.taken_max
            or announced + piece.size > settings.taken_bytes_max
            or self._announced + piece.size > settings.taken_total_bytes_max
        ):
            return RefuseCode.BUSY
        return None

    def _begin(self, peer: str, piece: Piece) -> _Assembly:
        assembly = self._held.setdefault(peer, {})[piece.transfer] = _Assembly(piece)
        self._announced += piece.size
        return assembly

    def _drop(self, peer: str, transfer: int) -> None:
        held = self._held[peer]
        self._announced -= held.pop(transfer).size
        if not held:
            del self._held[peer]
