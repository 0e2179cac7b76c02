"""The alarms that have two readings: an ambiguous delay, or a second alarm without a name."""

import pytest

import fdn
from fdn.testing import Cluster, virtual

app = fdn.App("shows")


@app.actor("show")
class Show:
    state: list[str]
    me: fdn.ActorContext

    async def hold(self, seats: str, after: str = "1m", name: str = "", cancels: bool = False) -> None:
        if cancels:
            self.me.cancel_alarm(self.release)
        for seat in seats:
            self.me.alarm(self.release, seat, after=after, name=name)

    async def hold_later(self, seats: str) -> None:
        self.me.alarm(self.hold, seats, after=1)

    async def release(self, seat: str) -> list[str]:
        self.state += seat
        return sorted(self.state)


@virtual
async def test_a_delay_that_may_mean_months_is_refused():
    async with Cluster(1, app=app) as cluster:
        with pytest.raises(fdn.BadRequest, match="6m for minutes"):
            await cluster[0].actor(Show, "a").hold("a", "6M")


@virtual
async def test_a_call_replaces_an_alarm_with_other_arguments_only_if_it_says_so():
    async with Cluster(1, app=app) as cluster:
        show = cluster[0].actor(Show, "a")
        with pytest.raises(fdn.BadRequest, match="pass name='release'"):
            await show.hold("ab")
        await show.hold("aa")
        await show.hold("b", name="release")
        await show.hold("c", cancels=True)
        with pytest.raises(fdn.BadRequest, match="with other arguments"):
            await show.hold("d")
        await cluster.advance(70)
        assert await show.release("") == ["c"]


@pytest.mark.parametrize("cancels", [False, True])
@virtual
async def test_an_alarm_s_own_turn_keeps_both_alarms(cancels):
    async with Cluster(1, app=app) as cluster:
        show = cluster[0].actor(Show, "a")
        await show.hold("a")
        await show.hold_later("bcb")
        await cluster.advance(5)
        await show.hold("", cancels=cancels)
        await cluster.advance(70)
        assert await show.release("") == ([] if cancels else ["a", "b", "c"])
