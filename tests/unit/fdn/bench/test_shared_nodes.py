import numpy as np
import pytest

from fdn.bench.shared_nodes import fill, read
from fdn.bench.worker import BenchProcess


def test_every_byte_is_written_and_read() -> None:
    buffer = bytearray(80)
    fill(buffer, 252)
    assert buffer == bytes([1] * 80)
    assert read(buffer) == 10 * int(np.frombuffer(bytes([1] * 8), np.uint64)[0])


@pytest.mark.long
def test_every_passed_buffer_is_received() -> None:
    with (
        BenchProcess("shared-receiver", endpoint="tcp://127.0.0.1:0") as receiver,
        BenchProcess("shared-sender", endpoint="tcp://127.0.0.1:0", join=receiver.ready["endpoint"]) as sender,
    ):
        for again in [True, False]:
            result = sender.request("pass", 120.0, size=131_072, count=12, again=again)
            assert (result["sent"], result["received"]) == (12, 12)
            assert 0 <= result["as_handles"] <= 12  # frames, where there is no shared memory
            handles = sender.request("handles", 120.0, size=131_072, count=5)
            assert handles["calls"] == 5
