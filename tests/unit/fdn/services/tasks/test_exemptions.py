"""Work that is older than a check goes on without that check."""

from typing import Annotated

import msgspec
import pydantic
import pytest

import fdn
from fdn.services.actors import context
from fdn.services.actors.messages import ActorAlarm
from fdn.services.tasks.decisions import periodic_scheduler
from fdn.services.tasks.decisions.periodic_scheduler import StoredSchedule
from fdn.testing import Cluster, virtual


def shop(kind, charged):
    app = fdn.App("shop")

    @app.task
    async def charge(cents: kind) -> None:
        charged.append(cents)

    @app.workflow
    async def order(depth: int, flow: fdn.Flow) -> None:
        await (flow.child(order, depth - 1) if depth else flow.child(charge, 0))
        await flow.sleep("1m")

    @app.actor("till")
    class Till:
        state: int
        me: fdn.ActorContext

        async def open(self) -> None:
            self.me.alarm(self.ring, 0, 1, after=1)

        async def ring(self, cents: kind, left: int) -> None:
            if left:
                self.me.alarm(self.ring, cents, left - 1, after=1)
            else:
                self.me.submit(charge, cents)

    return app


@pytest.mark.parametrize("kind", [pydantic.PositiveInt, Annotated[int, msgspec.Meta(gt=0)]], ids=["pydantic", "Meta"])
@virtual
async def test_a_replay_checks_no_finished_child(kind):
    charged = []
    async with Cluster(1) as cluster:
        await cluster.start("old", shop(int, charged), stateless=True, data_dir="")
        run = await cluster[0].submit("order", 0)
        await cluster.advance(2)
        await cluster.stop("old")
        await cluster.start("new", shop(kind, charged), stateless=True, data_dir="")
        await cluster.skip("1m")
        await run.result(timeout=10)
    assert charged == [0]


class OlderSchedule(StoredSchedule):
    def __post_init__(self):
        self.is_input = False


@virtual
async def test_only_an_exempt_workflow_has_exempt_descendants(monkeypatch):
    charged = []
    async with Cluster(1, app=shop(pydantic.PositiveInt, charged)) as cluster:
        with pytest.raises(fdn.BadRequest, match="cents"):
            await (await cluster[0].submit("order", 1)).result()
        monkeypatch.setattr(periodic_scheduler, "StoredSchedule", OlderSchedule)
        await cluster[0].tasks.schedule("order", [1], id="exempt", every=3)
        monkeypatch.undo()
        await cluster.advance(5)
    assert charged == [0]


@pytest.mark.parametrize("is_old", [True, False])
@virtual
async def test_only_an_old_alarm_has_exempt_tasks(is_old, monkeypatch):
    charged = []
    async with Cluster(1, app=shop(pydantic.PositiveInt, charged)) as cluster:
        if is_old:
            monkeypatch.setattr(context, "ActorAlarm", lambda *fields, **later_fields: ActorAlarm(*fields))
        await cluster[0].actor("till", "a").open()
        monkeypatch.undo()
        await cluster.advance(4)
    assert charged == [0] * is_old
