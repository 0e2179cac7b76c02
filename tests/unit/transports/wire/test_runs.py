import msgspec
import pytest

from fdn.transports.wire.batch import decode_batch, encode_batch
from fdn.transports.wire.envelope import Envelope, Kind
from fdn.transports.wire.runs import RUN_BYTES_MAX, run_length, split_run


def received(body: object) -> Envelope:
    [envelope], _ = decode_batch(encode_batch([Envelope(Kind.RUN, "log.write", 0, 0, None, body)]))
    return envelope


@pytest.mark.parametrize("count", [1, 15, 16, 500])
def test_a_run_knows_how_many_it_holds_and_stands_for_as_many_casts(count: int):
    run = received(list(range(count)))
    assert run_length(run) == count
    casts = split_run(run)
    assert [msgspec.msgpack.decode(cast.body) for cast in casts] == list(range(count))
    assert {(cast.kind, cast.to, cast.id, cast.meta) for cast in casts} == {(Kind.CAST, "log.write", 0, None)}


@pytest.mark.parametrize(
    "body", [None, 7, b"bytes", {}, [], [b"x" * RUN_BYTES_MAX], [0] * 65_536], ids=lambda body: type(body).__name__
)
def test_a_malformed_run_has_no_members(body: object):
    assert run_length(received(body)) == 0
