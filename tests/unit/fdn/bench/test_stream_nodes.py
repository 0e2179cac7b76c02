import pytest

from fdn.bench.stream_nodes import KINDS
from fdn.bench.worker import BenchProcess


@pytest.mark.long
def test_each_item_arrives_however_it_is_read() -> None:
    with (
        BenchProcess("stream-server", endpoint="tcp://127.0.0.1:0") as server,
        BenchProcess("stream-client", endpoint="tcp://127.0.0.1:0", join=server.ready["endpoint"]) as client,
    ):
        for kind in KINDS:
            for count in (1, 5000):  # more than a window
                assert client.request(kind, 120.0, size=10, seconds=30.0, count=count)["items"] == count
