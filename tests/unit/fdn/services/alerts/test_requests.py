import pytest

import fdn
from fdn.testing import virtual
from tests.unit.fdn.services.alerts.watching import ask, watched


@virtual
async def test_no_request_runs_a_command_and_bad_requests_are_refused(tmp_path):
    async with watched(1, command=f"touch {tmp_path}/own") as (cluster, hook):
        answer = await ask(cluster[0], "test", command=f"touch {tmp_path}/given")
        assert answer["outputs"] == {"log": "", "command": None, "webhook": ""}
        for verb, fields, error in (
            ("ack", {}, fdn.BadRequest),
            ("ack", {"match": "nothing"}, fdn.NotFound),
            ("silence", {"match": "x", "for_s": float("nan")}, fdn.BadRequest),
            ("silence", {"match": "x", "for_s": 0}, fdn.NotFound),
            ("history", {"limit": 0}, fdn.BadRequest),
        ):
            with pytest.raises(error):
                await ask(cluster[0], verb, **fields)
        await cluster.advance(2)
        assert (hook.told(), list(tmp_path.iterdir())) == (["test"], [])
