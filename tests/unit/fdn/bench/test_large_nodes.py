import pytest

from fdn.bench.worker import BenchProcess


@pytest.mark.long
def test_every_byte_is_counted() -> None:
    with (
        BenchProcess("large-receiver", endpoint="tcp://127.0.0.1:0") as receiver,
        BenchProcess("large-sender", endpoint="tcp://127.0.0.1:0", join=receiver.ready["endpoint"]) as sender,
    ):
        for kind in ["cast", "call"]:
            for size, count in ((100_000, 20), (3_000_000, 5)):
                result = sender.request(kind, 120.0, size=size, seconds=30.0, count=count)
                assert (result["sent"], result["received"], result["bytes"]) == (count, count, count * size)
                assert result["elapsed_s"] > 0
