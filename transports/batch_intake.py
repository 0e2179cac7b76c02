"""The receiving half of every listener and connection: it decodes frames, counts them, and delivers batches.

A *batch* is one frame of envelopes. *Attachments* are the raw frames that follow it, and a *parcel* is a body with its
attachments. A *handle* is an attachment that only refers to shared memory. A *run* is one envelope with several casts
to one address. A *chunk* is a slice of a large message.

Each delivered batch carries its cost in *credit*, the byte budget of flow control (`fdn.transports.credit`). That cost
must equal what the sender has spent in `fdn.transports.send_queue_drain`.
"""

import logging
from collections.abc import Sequence

from fdn.transports.compression import COMPRESSED_MARK, decompress_frame
from fdn.transports.detours import group_credit
from fdn.transports.errors import RemoteProtocolError
from fdn.transports.limits import Limits
from fdn.transports.parcel import Parcel, resolve_attachments
from fdn.transports.shm.handles import handle_weight
from fdn.transports.transport import Batch, Receive
from fdn.transports.wire.batch import decode_batch
from fdn.transports.wire.envelope import Kind
from fdn.transports.wire.runs import run_length

__all__ = ("Intake",)

logger = logging.getLogger(__name__)
_SENT = int(Kind.SENT)
_RUN = int(Kind.RUN)
# MessagePack's marker of an array with a 16-bit length
_ARRAY16 = 0xDC
_PLAIN_REQ = "its first frame is empty, as from a plain REQ socket; connect such a program to `fdn bridge`"


class Intake:
    """Turns received frames into batches. Invalid input is counted and dropped, and never raises.

    Args:
        where: The endpoint, for the log.
        receive: Called with every batch.
        limits: Provides `attachments_max`, `envelopes_max` and `frame_bytes_max`.
        with_parcels: Whether envelopes get the attachments that they name, and batches may be compressed. The library's
            own control traffic uses neither.
    """

    def __init__(self, where: str, receive: Receive, limits: Limits, with_parcels: bool = True) -> None:
        self._where = where
        self._attachments_max = limits.attachments_max
        self._frame_bytes_max = limits.frame_bytes_max
        self._envelopes_max = limits.envelopes_max
        self._with_parcels = with_parcels
        # public, because a closed connection replaces it
        self.receive = receive
        self.batches = 0
        self.messages = 0
        self.bytes = 0
        self.malformed = 0
        # frames above `frame_bytes_max`; `malformed` counts invalid frames and invalid envelopes
        self.oversized = 0

    def take(
        self,
        source: bytes,
        frame: bytes | memoryview,
        attachments: Sequence[memoryview] = (),
        key: bytes | None = None,
        halved_from: int = 0,
    ) -> None:
        """Decode one ZeroMQ message, and pass its batch to `receive`.

        Args:
            source: The routing id; empty on a dialled connection.
            attachments: The frames that follow the batch frame.
            key: The peer's public key.
            halved_from: A chunk message with at least this many attachments costs `group_credit`. 0 means that none
                does.
        """
        size = len(frame)
        if size > self._frame_bytes_max:
            self.oversized += 1
            return
        try:
            if size and frame[0] == COMPRESSED_MARK and self._with_parcels:
                frame = decompress_frame(frame)
                size = len(frame)  # credit counts the uncompressed bytes, which this node must hold
        except RemoteProtocolError as error:
            self._drop(str(error))
            return
        if attachments:
            if len(attachments) > self._attachments_max:
                self._drop(f"{len(attachments)} attachments exceed attachments_max={self._attachments_max}")
                return
            size += sum(map(len, attachments))
        if (
            # before decoding, read the number of envelopes from the array header after the version byte
            len(frame) > 3
            and frame[1] == _ARRAY16
            and (count := int.from_bytes(frame[2:4], "big")) > self._envelopes_max
        ):
            self._drop(f"{count} envelopes exceed envelopes_max={self._envelopes_max}")
            return
        try:
            envelopes, malformed = decode_batch(frame)
        except RemoteProtocolError as error:
            self._drop(_PLAIN_REQ if attachments and not frame else str(error))
            return
        # corrects `size` to the cost in credit: positive for handles, negative for chunks at half cost
        extra_credit = 0
        if attachments and self._with_parcels:
            envelopes, invalid = resolve_attachments(envelopes, attachments)
            extra_credit = sum(handle_weight(each.body.attachments) for each in envelopes if type(each.body) is Parcel)
            malformed += invalid
            if not envelopes:
                self._drop("its attachments are not those that it names")
                return
            if 0 < halved_from <= len(attachments) and envelopes[0].kind == Kind.CHUNK:
                extra_credit = group_credit(size) - size
        # the messages in runs, beyond one for each envelope
        in_runs = 0
        runs = [run_length(envelope) for envelope in envelopes if envelope.kind == _RUN]
        if runs:
            if 0 in runs:
                malformed += runs.count(0)
                envelopes = [envelope for envelope in envelopes if envelope.kind != _RUN or run_length(envelope)]
                if not envelopes:
                    # `_drop` counts the last one
                    self.malformed += malformed - 1
                    self._drop("it holds only empty runs")
                    return
            # the empty runs have been removed from `envelopes`
            in_runs = sum(runs) - len(runs) + runs.count(0)
        if malformed:
            self.malformed += malformed
        self.batches += 1
        self.messages += len(envelopes) + in_runs
        if envelopes and envelopes[0].kind == _SENT:  # a time stamp, which the sender does not count either
            self.messages -= 1
        self.bytes += size
        # `extra_credit > 0` is the batch's `has_handles`
        self.receive(Batch(source, envelopes, size + extra_credit, attachments, key, extra_credit > 0, in_runs))

    def _drop(self, reason: str) -> None:
        # Log the 1st, 2nd, 4th, 8th... drop only: a hostile peer must not be able to fill a disk.
        self.malformed += 1
        if self.malformed & (self.malformed - 1) == 0:
            logger.warning(
                "dropped a message received on %s: %s (%d malformed so far)", self._where, reason, self.malformed
            )
