import asyncio

import msgspec

from fdn.runtime.diagnostics import facts
from fdn.runtime.diagnostics.stall_watch import StallAction
from fdn.runtime.membership.own_record import OFFERS_BYTES_MAX, OwnRecord
from fdn.runtime.membership.view import NodeRecord, NodeState, Standing, View
from fdn.settings import DataSettings
from tests.unit.fdn.harness import virtual


class UserLoop:
    """The data plane's side; it answers no beat by itself."""

    def __init__(self) -> None:
        self.facts: list[facts.Fact] = []
        self.beats = 0

    def view_changed(self, view: View) -> None:
        """Nothing: no view is made here."""

    def fact(self, fact: facts.Fact) -> None:
        self.facts.append(fact)

    def beat(self) -> None:
        self.beats += 1

    def blocking_code(self) -> str:
        return "shop.py:7"


@virtual
async def test_services_are_announced_with_the_state_of_the_users_loop() -> None:
    loop, side, said = asyncio.get_running_loop(), UserLoop(), list[NodeRecord]()
    own = OwnRecord(DataSettings(beat_interval_s=0.1, stall_warn_s=0.5, stall_max_s=5.0), loop, side, said.append)
    own.offer(b"\x01", draining=False)
    assert (said[-1].state, said[-1].offers) == (NodeState.SERVING, msgspec.Raw(b"\x01"))

    assert own.watch.due(loop.time())
    own.carry_out(StallAction.BEAT)
    assert side.beats == 1
    await asyncio.sleep(1.0)  # no answer
    assert own.watch.check(loop.time())
    own.carry_out(StallAction.TELL)
    assert (said[-1].state, said[-1].lag_ms) == (NodeState.STALLED, 1000)
    assert isinstance(side.facts[-1], facts.DataPlaneLagging)
    assert (own.is_responsive, own.lag_s) == (True, 1.0)

    await asyncio.sleep(5.0)
    assert own.watch.check(loop.time())
    assert not own.is_responsive
    own.on_beat()
    assert said.pop().state == NodeState.SERVING
    assert isinstance(side.facts[-1], facts.DataPlaneRecovered)

    own.offer(b"\x02", draining=True)
    assert said[-1].state == NodeState.DRAINING


@virtual
async def test_a_problem_is_shortened_when_offers_fill_the_record():
    said = []
    own = OwnRecord(DataSettings(), asyncio.get_running_loop(), UserLoop(), said.append)
    own.offer(msgspec.msgpack.encode(bytes(OFFERS_BYTES_MAX - 3)), draining=False)
    own.set_raft_status(Standing(problems={"storage": "x" * 600}))
    assert said[-1].standing.problems == {"storage": "see its log"}


@virtual
async def test_a_starved_machine_reports_a_wedged_loop_but_not_a_stalled_one() -> None:
    side, said = UserLoop(), list[NodeRecord]()
    settings = DataSettings(beat_interval_s=0.1, stall_warn_s=0.5, stall_max_s=5.0)
    own = OwnRecord(settings, asyncio.get_running_loop(), side, said.append)
    own.start(lambda due: None, is_starved=lambda: True)
    await asyncio.sleep(6.0)
    own.close()
    assert [it.state for it in said] == [NodeState.SERVING, NodeState.WEDGED]
    assert [fact.state for fact in side.facts] == [NodeState.STALLED, NodeState.WEDGED]


class IdleLoop(UserLoop):
    def beat(self):
        super().beat()
        return True


@virtual
async def test_an_idle_loop_gets_its_beats_on_time_again_after_a_starvation():
    side, is_starved = IdleLoop(), True
    own = OwnRecord(DataSettings(beat_interval_s=0.1), asyncio.get_running_loop(), side, lambda record: None)
    own.start(lambda due: None, may_defer_beats=lambda: is_starved)
    await asyncio.sleep(10.0)
    deferred, side.beats, is_starved = side.beats, 0, False
    await asyncio.sleep(10.0)
    own.close()
    assert deferred < 30
    assert side.beats > 90
