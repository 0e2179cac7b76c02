"""`fdn request` calls every handler as a stream; a handler with a single reply must still learn the timeout."""

import asyncio

import fdn
from fdn.testing import until


def test_a_single_reply_gets_the_timeout_of_a_stream_as_its_deadline():
    app = fdn.App("clock")

    @app.service("clock")
    class Clock:
        async def single(self, context: fdn.Context) -> float:
            return context.remaining_s()

        async def streamed(self, context: fdn.Context):
            yield context.remaining_s()

    async def main():
        async with fdn.Node() as gateway, fdn.Node(app, join=[gateway.endpoint]) as server, asyncio.timeout(50):
            await until(lambda: gateway.offers().get(server.id))
            for node in (server, gateway):
                async with fdn.Client(node.endpoint, timeout=600) as client:
                    (single,) = [item async for item in client.stream("clock.single")]
                    (streamed,) = [item async for item in client.stream("clock.streamed")]
                assert 500 < single <= 600 < streamed

    asyncio.run(main())
