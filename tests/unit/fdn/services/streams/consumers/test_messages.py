import pytest

import fdn
from fdn.testing import virtual
from tests.unit.fdn.services.streams.consumers.orders import ask, ordering


@virtual
async def test_malformed_requests_are_refused():
    async with ordering() as cluster:
        known = {"pattern": "orders.>", "group": "g", "consumer": "c", "number": 1, "count": 1, "holding": []}
        known["id"] = await ask(cluster[0], "join", **known)
        for verb, fields, error in [
            ("read", {"stream": 1}, fdn.BadRequest),
            ("read", {"since": float("nan")}, fdn.BadRequest),
            ("join", {"group": "a/b"}, fdn.ConfigError),
            ("pull", {"count": 10**9}, fdn.BadRequest),
            ("pull", {"pattern": "orders.public"}, fdn.NotFound),
            ("settle", {"outcomes": [[1, 1, "eaten"]]}, fdn.BadRequest),
            ("group.delete", {"group": ""}, fdn.NotFound),
        ]:
            with pytest.raises(error):
                await ask(cluster[0], verb, **known | fields)
