"""A camera films a laser spot. One stage removes the sensor's fixed noise, and the next one locates the spot."""

import asyncio
import math
import time
from collections.abc import AsyncIterator
from dataclasses import dataclass, replace

import numpy

import fdn

NOISE = numpy.random.default_rng(0).integers(0, 50, (1080, 1920), "uint8")
SPOT = numpy.abs(numpy.sinc(numpy.hypot(*numpy.ogrid[-200:200, -200:200]).clip(max=200) / 50))

camera, cleaner, locator = fdn.App("camera"), fdn.App("cleaner"), fdn.App("locator")
settings = {"exposure": 10}


@dataclass
class Frame:
    pixels: numpy.ndarray
    spot: tuple[int, int] = (0, 0)
    locator: str = ""


@camera.service("exposure")
class Exposure:
    def get(self) -> int:
        return settings["exposure"]

    def set(self, milliseconds: int) -> None:
        settings["exposure"] = min(max(milliseconds, 1), 20)


@camera.lifespan
async def film(node: fdn.Node) -> AsyncIterator[None]:
    async with asyncio.TaskGroup() as tasks:
        capturing = tasks.create_task(capture(node))
        yield
        capturing.cancel()


async def capture(node: fdn.Node) -> None:
    while True:
        x, y = int(760 + 700 * math.sin(time.time() / 2)), int(340 + 300 * math.cos(time.time() / 3))
        pixels = node.shared_array(NOISE.shape, "uint8")  # the next stage maps this memory, and copies nothing
        pixels[:] = NOISE
        pixels[y : y + 400, x : x + 400] += (SPOT * 10 * settings["exposure"]).astype("uint8")
        await node.publish("frames.raw", Frame(pixels))
        await asyncio.sleep(0.04)


@cleaner.subscribe("frames.raw", latest=True)
async def clean(frame: Frame, node: fdn.Node) -> None:
    pixels = node.shared_array(NOISE.shape, "uint8")
    await asyncio.to_thread(numpy.subtract, frame.pixels, NOISE, out=pixels)
    await node.publish("frames.clean", Frame(pixels))


@locator.subscribe("frames.clean", queue="locators", latest=True)
async def locate(frame: Frame, node: fdn.Node) -> None:
    y, x = divmod(int(await asyncio.to_thread(frame.pixels.argmax)), frame.pixels.shape[1])
    await node.publish("frames.located", replace(frame, spot=(x, y), locator=node.name))
