"""The span around a task's run."""

import dataclasses

import pytest

import fdn
from fdn.testing import Cluster, virtual


@dataclasses.dataclass(frozen=True)
class Declined(Exception):
    code: int


@virtual
async def test_a_frozen_exception_passes_the_span_unchanged():
    app = fdn.App()

    @app.task(retries=0)
    async def charge() -> None:
        raise Declined(402)

    async with Cluster(1, app=app) as cluster:
        task = await cluster[0].submit(charge)
        with pytest.raises(fdn.RemoteError) as raised:
            await task.result()
        assert raised.value.remote_type.endswith("Declined")
