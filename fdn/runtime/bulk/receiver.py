"""The receiver of `fdn.bulk`: reassembles messages from their chunks, in bounded memory. Pure.

Memory grows only with the bytes that have arrived. The limits apply to the announced sizes, so that every accepted
transfer can finish.

The driver's duties:

1. Call `on_chunk` for each chunk from a live member. Send the reply, and deliver a completed message.
2. Call `on_gone` when a member is dead or has left.
3. Call `tick` when `next_deadline()` has come.
"""

import collections
from typing import TYPE_CHECKING, Final

import msgspec
from blake3 import blake3

from fdn.runtime.bulk.messages import DIGEST_BYTES, Ack, BulkChunk, Refuse, RefuseCode
from fdn.runtime.bulk.settings import BulkSettings
from fdn.topologies.errors import RemoteProtocolError

if TYPE_CHECKING:
    from fdn.runtime.stats import BulkReceiverStats

__all__ = ("BulkReceiver", "Reassembled")

_DONE_MAX: Final = 64  # completed transfers remembered per peer, to recognise a retransmitted last chunk


class Reassembled(msgspec.Struct, frozen=True):
    """A completely received message. The caller owns `body`."""

    peer: str
    protocol: str
    body: bytearray


class _Assembly:
    """An incomplete transfer: the bytes received so far, and their running digest."""

    __slots__ = ("body", "expires", "hasher", "protocol", "size")

    def __init__(self, chunk: BulkChunk) -> None:
        self.protocol = chunk.protocol
        self.size = chunk.size
        self.body = bytearray()
        self.hasher = blake3()
        self.expires = 0.0


class BulkReceiver:
    """Reassembles the incoming transfers of all peers."""

    def __init__(self, settings: BulkSettings) -> None:
        self._settings = settings
        # By peer and transfer id.
        self._incomplete: dict[str, dict[int, _Assembly]] = {}
        self._done: dict[str, collections.deque[tuple[int, int]]] = {}  # (transfer, size)
        # The sum of the full sizes of all incomplete transfers, including the bytes that have not arrived.
        self._announced_bytes = 0
        self._n_delivered = self._n_chunks = self._n_duplicates = self._n_refused = self._n_expired = 0

    def on_chunk(self, peer: str, chunk: BulkChunk, now: float) -> tuple[Ack | Refuse, Reassembled | None]:
        """Process one chunk from a peer.

        Returns:
            The reply to send, and the reassembled message if this chunk completed it.

        Raises:
            RemoteProtocolError: The chunk violates the protocol. Its transfer is dropped.
        """
        self._check(peer, chunk)
        transfer = chunk.transfer
        assembly = self._incomplete.get(peer, {}).get(transfer)
        if assembly is None:
            if (transfer, chunk.size) in self._done.get(peer, ()):
                self._n_duplicates += 1
                return Ack(transfer, chunk.size), None  # our Ack of the last chunk was lost
            code = self._refusal_code(peer, chunk)
            if code is not None:
                self._n_refused += 1
                return Refuse(transfer, code), None
            if chunk.offset:  # the transfer has expired, or began before our start: ask the sender to restart it
                self._n_duplicates += 1
                return Ack(transfer, 0), None
            assembly = self._begin(peer, chunk)
        assembly.expires = now + self._settings.stale_s
        # An `Ack` carries the number of bytes received, which is the offset at which the sender must continue.
        if chunk.offset != len(assembly.body):
            self._n_duplicates += 1
            return Ack(transfer, len(assembly.body)), None
        assembly.body += chunk.data
        assembly.hasher.update(chunk.data)
        self._n_chunks += 1
        if len(assembly.body) < assembly.size:
            return Ack(transfer, len(assembly.body)), None
        self._drop(peer, transfer)
        if assembly.hasher.digest() != chunk.digest:
            self._n_refused += 1
            return Refuse(transfer, RefuseCode.CORRUPT), None
        self._done.setdefault(peer, collections.deque(maxlen=_DONE_MAX)).append((transfer, chunk.size))
        self._n_delivered += 1
        return Ack(transfer, chunk.size), Reassembled(peer, assembly.protocol, assembly.body)

    def on_gone(self, peer: str) -> None:
        """Drop all transfers of a member that is dead, has left or is forgotten."""
        for transfer in list(self._incomplete.get(peer, ())):
            self._drop(peer, transfer)
            self._n_expired += 1
        self._done.pop(peer, None)

    def tick(self, now: float) -> None:
        """Drop the transfers that have received no chunk for `stale_s`."""
        stale = [
            (peer, transfer)
            for peer, assemblies in self._incomplete.items()
            for transfer, assembly in assemblies.items()
            if assembly.expires <= now
        ]
        for peer, transfer in stale:
            self._drop(peer, transfer)
            self._n_expired += 1

    def next_deadline(self) -> float | None:
        """Return the time at which `tick` is due, or None without incomplete transfers."""
        return min((one.expires for held in self._incomplete.values() for one in held.values()), default=None)

    def stats(self) -> "BulkReceiverStats":
        from fdn.runtime.stats import BulkReceiverStats

        assemblies = [assembly for held in self._incomplete.values() for assembly in held.values()]
        return BulkReceiverStats(
            delivered=self._n_delivered,
            pieces=self._n_chunks,
            repeated=self._n_duplicates,
            refused=self._n_refused,
            expired=self._n_expired,
            held=len(assemblies),
            held_bytes=sum(len(assembly.body) for assembly in assemblies),
        )

    def _check(self, peer: str, chunk: BulkChunk) -> None:
        """Raise `RemoteProtocolError` if a chunk is invalid, or contradicts the earlier chunks of its transfer."""
        end = chunk.offset + len(chunk.data)
        assembly = self._incomplete.get(peer, {}).get(chunk.transfer)
        if end > chunk.size:
            violation = f"bytes up to {end} of a message of {chunk.size}"
        # Only the last chunk carries a digest, which covers the whole message.
        elif len(chunk.digest) != (DIGEST_BYTES if end == chunk.size else 0):
            violation = f"a digest of {len(chunk.digest)} bytes at {end} of {chunk.size}"
        elif assembly is not None and (assembly.size, assembly.protocol) != (chunk.size, chunk.protocol):
            violation = (
                f"{chunk.size} bytes of {chunk.protocol} in a transfer of {assembly.size} bytes of {assembly.protocol}"
            )
        else:
            return
        if assembly is not None:
            self._drop(peer, chunk.transfer)
        raise RemoteProtocolError(f"piece of bulk transfer {chunk.transfer} from {peer}: {violation}")

    def _refusal_code(self, peer: str, chunk: BulkChunk) -> RefuseCode | None:
        """Return why a new transfer would exceed a limit, or None if it is accepted."""
        # `taken_max` and `taken_bytes_max` limit one peer's incomplete transfers; `taken_total_bytes_max` limits those
        # of all peers.
        settings, held = self._settings, self._incomplete.get(peer, {})
        if chunk.size > min(settings.transfer_bytes_max, settings.taken_bytes_max, settings.taken_total_bytes_max):
            return RefuseCode.TOO_LARGE
        announced = sum(assembly.size for assembly in held.values())
        if (
            len(held) >= settings.taken_max
            or announced + chunk.size > settings.taken_bytes_max
            or self._announced_bytes + chunk.size > settings.taken_total_bytes_max
        ):
            return RefuseCode.BUSY
        return None

    def _begin(self, peer: str, chunk: BulkChunk) -> _Assembly:
        assembly = self._incomplete.setdefault(peer, {})[chunk.transfer] = _Assembly(chunk)
        self._announced_bytes += chunk.size
        return assembly

    def _drop(self, peer: str, transfer: int) -> None:
        held = self._incomplete[peer]
        self._announced_bytes -= held.pop(transfer).size
        if not held:
            del self._incomplete[peer]
