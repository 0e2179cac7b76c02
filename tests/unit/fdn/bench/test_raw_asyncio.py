from fdn.bench.worker import BenchProcess


def test_each_order_times_its_round_trips():
    with (
        BenchProcess("raw-asyncio-receiver", endpoint="tcp://127.0.0.1:*") as receiver,
        BenchProcess("raw-asyncio-sender", **receiver.ready) as sender,
    ):
        for count in (20, 30):
            assert sender.request("latency", 120.0, size=64, count=count, seconds=120.0)["calls"] == count
