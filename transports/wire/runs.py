"""Runs: consecutive CASTs or EVENTs for one address, in one envelope whose body is the array of their bodies.

Their common fields are written, read and looked up once. A receiver that knows the body type decodes all bodies in one
call. Wire format: `docs/spec/0001-wire.md`, section 4.16.
"""

from typing import Any, Final

import msgspec

from fdn.transports.wire.envelope import Envelope, Kind

__all__ = ("CAST_RUNS", "EVENT_RUNS", "MIXED_RUNS", "RUN_BYTES_MAX", "bodies_of", "run_length", "split_run")

# In a client's HELLO: it accepts a RUN of CASTs. In a node's WELCOME: a client's RUN of CASTs may have headers.
CAST_RUNS: Final = "cast_runs"
EVENT_RUNS: Final = "event_runs"  # the feature of nodes and clients that accept a RUN of EVENTs from each other
MIXED_RUNS: Final = "mixed_runs"  # the feature for a RUN of EVENTs that each have their own subject and meta
RUN_BYTES_MAX: Final = 128 * 1024  # few bytes can become many objects, and a run is decoded as a whole
_CAST: Final = int(Kind.CAST)
_FIXARRAY, _ARRAY16 = 0x90, 0xDC
_bodies = msgspec.msgpack.Decoder(list[msgspec.Raw])


def run_length(run: Envelope) -> int:
    """Return the number of messages in a received RUN, without decoding it; 0 if the RUN is invalid."""
    head = memoryview(run.body)
    if len(head) > RUN_BYTES_MAX:
        return 0
    if head[0] == _ARRAY16:
        return int.from_bytes(head[1:3], "big")
    return head[0] - _FIXARRAY if _FIXARRAY <= head[0] < _FIXARRAY + 16 else 0


def bodies_of(run: Envelope) -> list[msgspec.Raw]:
    """Return the encoded bodies in a received RUN."""
    return _bodies.decode(run.body)


def split_run(run: Envelope, kind: int = _CAST, meta: dict[int, Any] | None = None) -> list[Envelope]:
    """Return the CASTs or EVENTs that a received RUN stands for."""
    return [Envelope(kind, run.to, 0, 0, meta, body) for body in _bodies.decode(run.body)]
