"""A chat on several web workers. Each worker has one client, and shares nothing else with the others."""

import asyncio
import contextlib
import logging
import os
import time
from collections.abc import AsyncIterable, AsyncIterator
from typing import Annotated, Literal

from fastapi import Body, FastAPI, WebSocket, WebSocketDisconnect
from fastapi.responses import FileResponse

import fdn

Room = Literal["lobby", "help"]

logging.basicConfig(level=logging.INFO, format="worker %(process)d %(message)s")
log = logging.getLogger("chat")
client = fdn.Client("tcp://127.0.0.1:7400")
cache: dict[str, dict[str, str]] = {}


def clear_cache() -> None:
    cache.clear()
    log.info("may have missed an event, and clears its cache")


async def announce_the_time() -> None:
    """Wait for the leadership, and do the job while it lasts. One worker leads at a time."""
    while True:
        try:
            async with client.election("clock", ttl=5) as leadership:
                log.info("leads")
                while leadership.state == "safe":
                    await say("lobby", "clock", time.strftime("It is %X."))
                    await asyncio.sleep(5)
        except fdn.Error as error:
            log.info("stands for election again: %s", error.message)
            await asyncio.sleep(1)


async def say(room: Room, author: str, text: str) -> None:
    await client.publish(f"rooms.{room}", {"author": author, "text": text, "worker": os.getpid()})


@contextlib.asynccontextmanager
async def lifespan(api: FastAPI) -> AsyncIterator[None]:
    await client.connect(wait="1m")
    async with client:
        await client.subscribe("topic.changed", lambda event: cache.pop(event.payload, None), on_gap=clear_cache)
        job = asyncio.create_task(announce_the_time())
        log.info("serves http://127.0.0.1:7420")
        yield
        job.cancel()


api = FastAPI(lifespan=lifespan)


@api.get("/")
async def page() -> FileResponse:
    return FileResponse("chat.html")


@api.get("/rooms/{room}/topic")
async def get_topic(room: Room) -> str:
    entry = cache.setdefault(room, {})  # a change during the read removes this entry, so no stale topic stays
    if not entry:
        row = await client.kv.get(f"topic/{room}", timeout=30)
        entry["topic"] = row.value.decode() if row else "No topic yet"
    return entry["topic"]


@api.put("/rooms/{room}/topic")
async def set_topic(room: Room, topic: Annotated[str, Body(embed=True)]) -> None:
    await client.kv.put(f"topic/{room}", topic, timeout=30)
    await client.publish("topic.changed", room)
    await say(room, "topic", topic)


@api.websocket("/rooms/{room}")
async def talk(socket: WebSocket, room: Room, name: str) -> None:
    await socket.accept()
    try:
        async with asyncio.TaskGroup() as tasks, await client.subscribe(f"rooms.{room}") as events:
            tasks.create_task(forward(events, socket))
            await say(room, name, "has joined")
            async for text in socket.iter_text():
                await say(room, name, text)
    except* (WebSocketDisconnect, fdn.Error) as errors:  # the page connects again
        log.info("ends a WebSocket: %r", errors.exceptions[0])


async def forward(events: AsyncIterable[fdn.ClientEvent], socket: WebSocket) -> None:
    async for event in events:
        await socket.send_json(event.payload)
