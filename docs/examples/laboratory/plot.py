"""Sends a browser ten readings a second. The sensors are faster, so the browser gets their newest values."""

import asyncio
import contextlib

from aiohttp import web

import fdn


async def page(request: web.Request) -> web.FileResponse:
    return web.FileResponse("plot.html")


async def readings(request: web.Request) -> web.StreamResponse:
    response = web.StreamResponse(headers={"content-type": "text/event-stream"})
    client = fdn.Client("tcp://127.0.0.1:7400")
    await client.connect(wait="1h")
    async with client:
        await response.prepare(request)
        with contextlib.suppress(ConnectionError):  # the browser has left
            async for event in await client.subscribe("readings.*", latest=True):
                await response.write(f"data: {event.subject} {event.payload[1]}\n\n".encode())
                await asyncio.sleep(0.1)
    return response


site = web.Application()
site.add_routes([web.get("/", page), web.get("/readings", readings)])
web.run_app(site, host="127.0.0.1", port=7420, handler_cancellation=True, shutdown_timeout=0.1)
