import asyncio
from unittest import mock

import msgspec
import pytest

import fdn
from fdn.messages.message_metrics import Meter
from fdn.messages.spans import PassedRun, SpanRing, _failure_of
from fdn.scopes.context import Scope


def made(per_method):
    ring, clock = SpanRing(8, 0.01, per_method, 2), [100.0]
    ring.on_symptom = lambda: None
    return ring, Meter("call.out", "a", lambda: clock[0], ring), clock


def test_slow_means_above_the_p99():
    ring, meter, _ = made(100)
    for number in range(1000):
        meter.observe(number / 1000)
    for call_id, seconds in enumerate((0.5, 0.9, 1.5), 1):
        meter.done(100 - seconds, None, "", call_id)
    assert [it.entry[5] for it in ring.symptoms] == [3]


def test_the_quota_refills_and_passes_a_far_slower_call():
    ring, meter, clock = made(2)
    for call_id, (clock[0], seconds) in enumerate([(100, 1), (100, 1), (100, 1), (100, 3), (131, 1), (131, 1)], 1):
        meter.done(clock[0] - seconds, None, "", call_id)
    assert ([it.entry[5] for it in ring.symptoms], ring.skipped) == ([1, 2, 4, 5], 2)


def test_groups_are_bounded_and_a_cancellation_is_no_error():
    ring, meter, _ = made(1)
    for error in (KeyError(), OSError(), KeyError(), TypeError(), asyncio.CancelledError()):
        meter.failed(100, None, "", error)
    assert [(it.failure.type, it.count) for it in ring.groups.values()] == [("KeyError", 2), ("TypeError", 1)]
    assert fdn.keep_trace() is None


@pytest.mark.parametrize(("outer", "line"), [("/shop/a.py", 1), ("/site-packages/a.py", 2)])
def test_a_library_frame_is_blamed_only_without_an_application_frame(outer, line):
    frames = [mock.Mock(f_code=mock.Mock(co_filename=file)) for file in (outer, "/site-packages/b.py")]
    with mock.patch("fdn.messages.spans.traceback", walk_tb=lambda tb: zip(frames, (1, 2), strict=True)):
        assert _failure_of(ValueError(), True).line == line


@pytest.mark.parametrize("fails", [False, True])
@pytest.mark.parametrize(
    ("scope", "least", "most"),
    [
        (Scope(headers={"tenant": "acme"}), 3000, 3000),
        (Scope(headers={"token": "x" * 8000}), 1500, 2100),
        (Scope(tracestate="x" * 8000), 1500, 2100),
        (Scope(headers={str(number): "" for number in range(100)}), 900, 1300),
    ],
)
def test_large_headers_shorten_the_ring(scope, least, most, fails):
    ring = SpanRing(16_384)
    meter = Meter("call.in", "a", lambda: 100.0, ring)
    for call_id in range(3000):
        if fails:
            meter.failed(100, scope, "", KeyError(), call_id)
        else:
            meter.done(100, scope, "", call_id)
    assert least <= len(ring.entries) <= most
    assert ring.entries[-1][5] == 2999


@pytest.mark.parametrize(("spans_max", "header_bytes", "most"), [(2000, 10, 2100), (50, 10, 100), (10**6, 8000, 2200)])
def test_runs_stay_within_the_limits_of_the_ring(spans_max, header_bytes, most):
    ring = SpanRing(spans_max)
    for number in range(60):
        heads = msgspec.msgpack.encode([(f"a.{number}", {11: {"k": "v" * header_bytes}})] * 100)
        ring.note_all(PassedRun("event.in", 0.0, heads, 100, {}, "", None, bytes(8)))
        assert sum(it.count for it in ring.entries) <= most
    assert [*ring.entries[-1].spans()][-1][0].target == "a.59"
