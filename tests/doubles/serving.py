"""A web server on loopback for as long as a test wants it."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable
from typing import Any

from aiohttp import web

__all__ = ("serving",)


@contextlib.asynccontextmanager
async def serving(handle: Callable[[web.BaseRequest], Any], port: int = 0, tls: Any = None) -> AsyncIterator[str]:
    """Have `handle` answer every request; yields the address."""

    async def answer(request: web.BaseRequest) -> web.StreamResponse:
        try:
            response: web.StreamResponse = await handle(request)
        except ConnectionError:  # whoever watched has gone
            return web.Response()
        return response

    runner = web.ServerRunner(web.Server(answer), shutdown_timeout=0.1)
    await runner.setup()
    site = web.TCPSite(runner, "127.0.0.1", port, ssl_context=tls)
    await site.start()
    try:
        yield f"{'https' if tls else 'http'}://127.0.0.1:{runner.addresses[0][1]}"
    finally:
        await runner.cleanup()
        await asyncio.sleep(0)
