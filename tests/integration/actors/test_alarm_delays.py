"""The delays of alarms that have two readings."""

import fdn
from fdn.testing import Cluster, virtual


@virtual
async def test_a_delay_that_may_mean_months_is_taken_as_minutes_and_logged_once(caplog):
    app = fdn.App("plans")

    @app.actor("plan")
    class Plan:
        state: int
        me: fdn.ActorContext

        async def renew(self, after: str) -> None:
            self.me.alarm(self.expire, after=after)

        async def expire(self) -> int:
            self.state += 1
            return self.state

    async with Cluster(1, app=app) as cluster:
        plan = cluster[0].actor(Plan, "ann")
        for after in ("6m", "1M", "1M"):
            await plan.renew(after)
        await cluster.advance(61)
        assert await plan.expire() == 2
    [warning] = [it for it in caplog.messages if "as minutes" in it]
    assert "actor plan" in warning
    assert "1m for minutes, or 30d for months" in warning
