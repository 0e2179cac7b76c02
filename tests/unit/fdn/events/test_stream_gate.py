import asyncio
from unittest.mock import AsyncMock, Mock

import pytest

from fdn.errors import DeadlineExceeded, Unreachable
from fdn.events.stream_gate import PART, StreamGate
from fdn.runtime.membership.view import EMPTY_VIEW, Member, Standing, View
from fdn.settings import CallSettings, Settings
from fdn.testing import virtual


def view(standing=None, **parts):
    return View({"n": Member("n", "n", "alive", (1, 0), {}, {}, raft_status=standing)}, {}, parts={"n": parts})


@virtual
async def test_events_wait_for_the_records_and_then_for_the_catalog():
    gate = StreamGate(asyncio.get_running_loop(), Settings(calls=CallSettings(timeout_s=1.0)))
    gate.joined(view())
    with pytest.raises(DeadlineExceeded, match="has not learned"):
        await gate.store("a", None, None, None)
    gate.on_view(view(Standing()))
    assert not gate.captures("a")
    gate.on_view(view(Standing(), **{PART: b"x"}))
    held = asyncio.create_task(gate.store("a", 1, None, None))
    await asyncio.sleep(0.5)
    gate.sink = Mock(is_behind=False, stream_of={"a": "s"}.get, store=AsyncMock())
    gate.changed()
    await held
    gate.sink.store.assert_awaited_once_with("s", "a", 1, None, "", None)
    assert not gate.captures("b")


@virtual
async def test_a_former_member_that_stays_alone_publishes_in_the_end_and_a_stop_ends_the_wait():
    gate = StreamGate(asyncio.get_running_loop(), Settings(calls=CallSettings(timeout_s=10.0)))
    gate.joined(EMPTY_VIEW, was_member=True)
    await asyncio.wait_for(gate.settled(), 0.1)  # a node without streams never waits for its former cluster
    gate.sink = Mock(is_behind=False, stream_of={}.get, subjects=lambda: ["b"])
    gate.joined(EMPTY_VIEW, was_member=True)
    assert gate.captures("a")
    assert await gate.subjects() == ["b"]
    gate.hold()
    gate.close()
    with pytest.raises(Unreachable):
        await gate.settled()


@pytest.mark.parametrize(("parts", "known", "is_held"), [({}, (), False), ({PART: b"x"}, (), True), ({}, ("n",), True)])
@virtual
async def test_a_missing_record_holds_events_only_if_the_cluster_may_have_streams(parts, known, is_held):
    gate, seen = (
        StreamGate(asyncio.get_running_loop(), Settings(calls=CallSettings(timeout_s=5.0))),
        view(Standing(), **parts),
    )
    seen.members["frozen"] = Member("frozen", "frozen", "alive", (1, 0), {}, {}, reachable=True)
    gate.sink = Mock(is_behind=False, stream_of={}.get) if parts else None
    gate.joined(seen, known=known)
    assert gate.captures("a")
    await asyncio.sleep(0.2)
    assert gate.captures("a") == is_held


@pytest.mark.parametrize(("status", "is_uninformed"), [("suspect", True), ("dead", True), ("left", False)])
@virtual
async def test_a_node_whose_only_seed_fell_silent_before_its_record_denies_no_stream(status, is_uninformed):
    gate = StreamGate(asyncio.get_running_loop(), Settings(join=("tcp://127.0.0.1:7400",)))
    gate.joined(View({"n": Member("n", "n", status, (1, 0), {}, {})}, {}))
    assert gate.is_uninformed == is_uninformed
