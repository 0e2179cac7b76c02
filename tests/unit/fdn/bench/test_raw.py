from fdn.bench.worker import BenchProcess


def test_each_message_is_counted_and_echoed() -> None:
    amount = {"size": 10, "seconds": 30.0, "count": 1000}
    with (
        BenchProcess("raw-receiver", endpoint="tcp://127.0.0.1:*") as receiver,
        BenchProcess("raw-sender", **receiver.ready) as sender,
    ):
        for _ in range(2):
            receiver.send("count")
            cast = sender.request("cast", 120.0, **amount)
            counted = receiver.read_reply(120.0)
            assert (cast["sent"], counted["received"]) == (1000, 1000)
            assert counted["ended_at"] > cast["started_at"]
            receiver.send("echo")
            assert sender.request("latency", 120.0, **amount)["calls"] == 1000
            receiver.read_reply(120.0)
            receiver.send("echo")
            assert sender.request("calls", 120.0, in_flight=64, **amount)["calls"] == 1000
            receiver.read_reply(120.0)
