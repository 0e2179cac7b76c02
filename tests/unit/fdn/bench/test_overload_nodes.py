import time

import pytest

from fdn.bench.overload_nodes import spin
from fdn.bench.worker import BenchProcess


def test_work_uses_the_processor() -> None:
    used = time.thread_time()
    spin(0.02)
    assert time.thread_time() - used >= 0.02


@pytest.mark.long
@pytest.mark.parametrize("handler", ["def", "async"])
def test_every_request_is_accounted_for(handler: str) -> None:
    with (
        BenchProcess("overload-server", endpoint="tcp://127.0.0.1:0", work_s=20e-6) as server,
        BenchProcess("overload-client", endpoint="tcp://127.0.0.1:0", join=server.ready["endpoint"], seed=1) as client,
    ):
        closed = client.request("capacity", 120.0, handler=handler, seconds=0.1, in_flight=8)
        assert closed["answered"] > 0
        assert closed["elapsed_s"] >= 0.1
        calls = client.request("calls", 120.0, handler=handler, rate=200.0, seconds=0.2, deadline_s=2.0)
        assert sum(calls["outcomes"].values()) == pytest.approx(440, abs=120)
        assert len(calls["durations_s"]) <= calls["outcomes"]["answered"]
        done = client.request(
            "done", 120.0, handler=handler, expected=closed["answered"] + calls["outcomes"]["answered"]
        )
        assert done["done"] == closed["answered"] + calls["outcomes"]["answered"]
        casts = client.request("casts", 120.0, handler=handler, rate=500.0, seconds=0.2)
        assert set(casts["outcomes"]) == {"answered"}
        expected = done["done"] + casts["outcomes"]["answered"]
        assert client.request("done", 120.0, handler=handler, expected=expected)["done"] == expected
