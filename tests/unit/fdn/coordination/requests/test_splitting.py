"""Halving by itself; what comes of it between nodes is in `test_seat`."""

from collections.abc import Sequence

from fdn.coordination.requests.batch_splitting import send_fitting
from fdn.transports.errors import OversizedEnvelope


def test_an_oversized_batch_is_split_into_several_messages():
    sent: list[list[int]] = []
    refused: list[int] = []

    def send(sizes: Sequence[int]) -> bool:
        if sum(sizes) > 10:
            raise OversizedEnvelope(sum(sizes), 10)
        sent.append([*sizes])
        return 7 not in sizes

    assert send_fitting([1, 2, 3], send, lambda size, _: refused.append(size))
    assert sent.pop() == [1, 2, 3]
    assert send_fitting([6, 5, 11, 1, 4], send, lambda size, _: refused.append(size))
    assert ([size for sizes in sent for size in sizes], refused) == ([6, 5, 1, 4], [11])
    assert not send_fitting([7, 9], send, lambda size, _: refused.append(size)), "there was no way for one of them"
    assert sent[-1] == [9]
