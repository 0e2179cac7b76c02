import shutil
import subprocess
import sys
import time

import pytest

from fdn.bench import erlang
from fdn.errors import Error

needed = pytest.mark.skipif(bool(erlang.skip_reason()), reason=f"Distributed Erlang: {erlang.skip_reason()}")


def test_missing_prerequisites_are_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(shutil, "which", lambda name: None)
    assert erlang.skip_reason() == "not installed: escript, epmd (Debian: erlang-base)"
    with pytest.raises(Error, match="erlang-base"), erlang.pair():
        pass
    monkeypatch.setattr(shutil, "which", lambda name: name)
    assert erlang.skip_reason() == ""


def test_a_name_server_that_does_not_start_is_an_error() -> None:
    with subprocess.Popen([sys.executable, "-c", ""]) as process:
        process.wait()
        with pytest.raises(Error, match="does not listen on port 1"):
            erlang._wait_listening(process, 1)


def test_the_program_goes_with_the_package() -> None:
    assert erlang.SCRIPT.is_file()


@pytest.mark.long
@needed
def test_messages_round_trips_and_a_schedule() -> None:
    with erlang.pair() as (receiver, sender):
        assert receiver.ready["otp"].isdigit()
        cast = sender.request("cast", 120.0, size=100, count=1000)
        tally = receiver.request("tally", 120.0, expected=1000)
        assert (cast["sent"], tally["received"], tally["bytes"]) == (1000, 1000, 100_000)
        assert tally["ended_at"] > cast["started_at"]
        latency = sender.request("latency", 120.0, size=64, count=100)
        assert len(latency["durations_s"]) == 100
        assert min(latency["durations_s"]) > 0
        many = sender.request("calls", 120.0, size=64, count=1000, in_flight=10)
        assert many["calls"] == 1000
        idle = sender.request("idle", 120.0, rate=200, seconds=0.25)
        assert (len(idle["round_trips"]), idle["sent"]) == (50, 0)
        saturated = sender.request("saturated", 120.0, rate=200, seconds=0.25, size=100_000, senders=2)
        assert len(saturated["round_trips"]) == 50
        expected = 1000 + saturated["sent"]
        assert receiver.request("tally", 120.0, expected=expected)["received"] == expected > 1000


@needed
@pytest.mark.long
def test_the_wait_for_missing_messages_is_bounded() -> None:
    with erlang.pair() as (receiver, _):
        assert receiver.request("tally", 120.0, expected=1)["received"] == 0


@pytest.mark.long
@needed
def test_the_erlang_worker_shares_our_monotonic_clock() -> None:
    with erlang.pair() as (receiver, _):
        before = time.monotonic()
        at = receiver.request("clock", 120.0)["at"]
        assert before < at < time.monotonic()
