"""The last stage shows the newest frame in a browser, and controls the camera."""

import time
from collections import Counter
from collections.abc import AsyncIterator

from aiohttp import web
from pipeline import NOISE, Frame

import fdn

viewer = fdn.App("viewer")
newest = {"frame": Frame(NOISE)}
frame_counts: Counter[str] = Counter()


@viewer.subscribe("frames.located", latest=True)
def keep(frame: Frame) -> None:
    newest["frame"] = frame
    frame_counts[frame.locator] += 1


@viewer.every("2s")
async def report(node: fdn.Node) -> None:
    try:
        started = time.perf_counter()
        exposure = await node.call("exposure.get")
        print(f"exposure {exposure} ms, read in {(time.perf_counter() - started) * 1000:.1f} ms")
    except fdn.Error as error:
        print(error.message)
    print(f"frames {dict(sorted(frame_counts.items()))}, {(await node.stats()).shared.received} so far without a copy")
    frame_counts.clear()


@viewer.lifespan
async def serve_page(node: fdn.Node) -> AsyncIterator[None]:
    async def page(request: web.Request) -> web.FileResponse:
        return web.FileResponse("viewer.html")

    async def preview(request: web.Request) -> web.Response:
        frame = newest["frame"]
        caption = f"{frame.locator} finds the spot at {frame.spot}"
        return web.Response(body=frame.pixels[::4, ::4].tobytes(), headers={"caption": caption})

    async def expose(request: web.Request) -> web.Response:
        return web.json_response(await node.call("exposure.set", await request.json()))

    site = web.Application()
    site.add_routes([web.get("/", page), web.get("/preview", preview), web.put("/exposure", expose)])
    await (runner := web.AppRunner(site)).setup()
    await web.TCPSite(runner, "127.0.0.1", 7420).start()
    print("serves http://127.0.0.1:7420")
    yield
    await runner.cleanup()
