"""Every decoder that octets from the network reach, and what it may raise.

Run with a fuzzer that looks for new paths (`pip install atheris`; not needed for anything else):

    python -m tests.fuzz.decoders [DECODER] [libFuzzer's options, folders of inputs]
"""

import sys
import tempfile
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, Final

import msgspec

from fdn.client import codec
from fdn.consensus import errors as consensus
from fdn.consensus.machine.commands import decode_command
from fdn.consensus.raft import messages as raft
from fdn.consensus.raft.configuration import decode as decode_configuration
from fdn.coordination.requests import messages as questions
from fdn.errors import Error, from_wire
from fdn.messages import payloads
from fdn.messages.blob_reference import unpack_reference
from fdn.messages.offers import decode_offer, decode_offers, split_offers
from fdn.runtime.bulk import messages as bulk
from fdn.runtime.data.send_options import options_from_wire
from fdn.topologies import errors as topologies
from fdn.topologies import records
from fdn.topologies.anti_entropy import messages as anti_entropy
from fdn.topologies.plumtree import messages as plumtree
from fdn.topologies.relay import messages as relay
from fdn.topologies.swim import messages as swim
from fdn.topologies.switching import messages as switching
from fdn.transports import errors as transports
from fdn.transports.batch_intake import Intake
from fdn.transports.compression import decompress_frame
from fdn.transports.limits import Limits
from fdn.transports.transport import Batch
from fdn.transports.wire.batch import decode_batch
from fdn.transports.wire.handshake import Bye, Hello, Refused, Welcome
from tools.fuzzing.hostile import golden

__all__ = ("DECODERS", "run")


def _intake(frame: bytes) -> None:
    """All that happens to a message before a plane gets it, and to the payloads of those that reach a handler."""

    def receive(batch: Batch) -> None:
        assert batch.envelopes
        for envelope in batch.envelopes:
            options_from_wire(envelope.meta)
            try:
                payloads.decode(envelope.body)
            except Error:
                pass  # the caller is told

    half = len(frame) // 2
    intake = Intake("here", receive, Limits())
    intake.take(b"", frame)
    intake.take(b"", frame[:half], [memoryview(frame[half:])])


def _error(octets: bytes) -> None:
    try:
        body = msgspec.msgpack.decode(octets)
    except ValueError, RecursionError:
        return
    str(from_wire(body))


def _typed(kind: Any) -> Callable[[bytes], object]:
    return msgspec.msgpack.Decoder(kind).decode


DECODERS: Final[Mapping[str, tuple[Callable[[bytes], object], tuple[type[Exception], ...]]]] = {
    "intake": (_intake, ()),
    "batch": (decode_batch, (transports.RemoteProtocolError,)),
    "packed": (decompress_frame, (transports.RemoteProtocolError,)),
    "client": (codec.decode, ()),
    "error": (_error, ()),
    **{kind.__name__: (_typed(kind), (ValueError, RecursionError)) for kind in (Hello, Welcome, Refused, Bye)},
    "swim": (swim.decode, (topologies.RemoteProtocolError,)),
    "records": (records.decode, (topologies.RemoteProtocolError,)),
    "offers": (decode_offers, ()),
    "offers apart": (lambda octets: [decode_offer(part) for part in split_offers(octets)], ()),
    "relay": (relay.decode, (topologies.RemoteProtocolError,)),
    "plumtree": (plumtree.decode, (topologies.RemoteProtocolError,)),
    "switching": (switching.decode, (topologies.RemoteProtocolError,)),
    "anti-entropy": (anti_entropy.decode, (topologies.RemoteProtocolError,)),
    "bulk": (bulk.decode, (topologies.RemoteProtocolError,)),
    "raft": (raft.decode, (consensus.RemoteProtocolError,)),
    "configuration": (decode_configuration, (consensus.RemoteProtocolError,)),
    "command": (decode_command, (consensus.RemoteProtocolError,)),
    "questions": (questions.decode, (ValueError,)),
    "blob": (unpack_reference, (ValueError, RecursionError)),
}


def run(name: str, octets: bytes) -> None:
    """Have one decoder read this. Whatever else than its own refusal it raises is a fault."""
    decode, refusals = DECODERS[name]
    try:
        decode(octets)
    except refusals:
        pass


def _fuzz(arguments: list[str]) -> None:
    import atheris

    names = [arguments.pop(0)] if arguments and arguments[0] in DECODERS else list(DECODERS)

    def one(data: bytes) -> None:
        if data:
            run(names[data[0] % len(names)], data[1:])

    with tempfile.TemporaryDirectory() as folder:
        for number, frames in enumerate(golden()):
            for name in range(len(names)):
                # Whole frames, and the bodies in them: what a core says begins somewhere behind the address.
                Path(folder, f"{number}.{name}").write_bytes(bytes((name,)) + frames[0])
        for decode in (decode_batch, Intake.take, *(each for each, _ in DECODERS.values())):
            if hasattr(decode, "__code__"):  # not what is written in C
                atheris.instrument_func(decode)
        atheris.Setup([sys.argv[0], *arguments, folder], one)
        atheris.Fuzz()


if __name__ == "__main__":
    _fuzz(sys.argv[1:])
