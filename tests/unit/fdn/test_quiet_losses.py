"""Ordinary code whose meaning fdn cannot keep causes a warning, and its remedy causes none."""

import contextvars
import re
import threading

import pytest

import fdn
from fdn.testing import Cluster, virtual


def warned(caplog) -> list[str]:
    return re.findall(r"\[fdn warning (\w+)\]", caplog.text)


@pytest.mark.parametrize(
    ("has_context", "added", "expected"), [(False, ["x"], ["late_change_in_doubt"]), (False, [], []), (True, ["x"], [])]
)
@virtual
async def test_a_thread_that_may_belong_to_a_failed_call_warns(has_context, added, expected, caplog):
    app = fdn.App()

    @app.actor("trip")
    class Trip:
        state: list[str]

        async def fail(self) -> None:
            raise fdn.Conflict("no seat")

        async def book(self) -> list[str]:
            context = contextvars.copy_context() if has_context else contextvars.Context()
            (thread := threading.Thread(target=context.run, args=[lambda: self.state.extend(added)])).start()
            thread.join()
            return self.state

    async with Cluster(1, app=app) as cluster:
        trip = cluster[0].actor(Trip, "a")
        with pytest.raises(fdn.Conflict):
            await trip.fail()
        assert (await trip.book(), warned(caplog)) == (added, expected)
