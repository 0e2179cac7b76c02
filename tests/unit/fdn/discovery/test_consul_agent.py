"""Questions that wait for news; what an index that goes back means is in test_consul.py."""

import asyncio

import pytest

from fdn.discovery.consul_agent import ConsulAgent
from fdn.discovery.strategy import LookFailed, LookupResult
from fdn.values.discovery_sources import parse_source
from tests.doubles.serving import serving
from tests.unit.fdn.discovery.around import AROUND


def test_somebody_else_at_that_port_is_an_error() -> None:
    async def main() -> None:
        from aiohttp import web

        async def odd(request: web.BaseRequest) -> web.Response:
            return web.Response(headers={"X-Consul-Index": "soon"})

        async with serving(odd) as address:
            agent = ConsulAgent(parse_source(f"{address.replace('http', 'consul')}/fdn"), AROUND.rng)
            with pytest.raises(LookFailed, match="does not answer as Consul does"):
                await agent.watch("/v1/kv/fdn", {}, lambda answer: LookupResult({}))

    asyncio.run(main())
