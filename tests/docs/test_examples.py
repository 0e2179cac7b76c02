"""Each example does what its page says, with real processes: through its kills, and its Ctrl-C."""

import asyncio
import contextlib
import os
import signal
from collections.abc import AsyncIterator

import aiohttp
import httpx
import pytest

from fdn.testing import eventually
from tests.docs.examples import EXAMPLES, Example, source_files

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

WAIT_S = 120


@pytest.mark.parametrize("name", sorted(file.parent.name for file in EXAMPLES.glob("*/Procfile")))
def test_an_example_has_at_most_150_lines(name):
    assert sum(len(file.read_text("utf-8").splitlines()) for file in source_files(EXAMPLES / name)) <= 150


@contextlib.asynccontextmanager
async def browser() -> AsyncIterator[aiohttp.ClientSession]:
    async with asyncio.timeout(WAIT_S), aiohttp.ClientSession() as session:
        yield session


async def next_from(socket: aiohttp.ClientWebSocketResponse, author: str) -> dict:
    while (message := await socket.receive_json())["author"] != author:
        pass
    return message


async def talk_across_workers(url: str) -> int:
    """Pass a message from one worker to another, and return the worker that announces the time."""
    async with browser() as session, session.ws_connect(f"{url}/rooms/lobby?name=reader") as reader:
        own = (await next_from(reader, "reader"))["worker"]
        while True:
            async with session.ws_connect(f"{url}/rooms/lobby?name=writer") as writer:
                worker = (await next_from(reader, "writer"))["worker"]
                await writer.send_str("hello")
                assert await next_from(reader, "writer") == {"author": "writer", "text": "hello", "worker": worker}
            if worker != own:
                return (await next_from(reader, "clock"))["worker"]


def change_topic(url: str, topic: str) -> None:
    address = f"{url}/rooms/lobby/topic"
    httpx.put(address, json={"topic": topic}, timeout=WAIT_S, trust_env=False).raise_for_status()

    def is_everywhere() -> bool:
        with httpx.Client(timeout=WAIT_S, trust_env=False, headers={"connection": "close"}) as session:
            return all(session.get(address).json() == topic for _ in range(20))

    eventually("every worker has the topic", is_everywhere, WAIT_S)


def test_the_chat_survives_its_leader_and_its_hub(tmp_path):
    with Example("chat", tmp_path) as chat:
        for _ in range(3):
            chat.expect(r"worker \d+ serves")
        assert "<title>Chat" in httpx.get(chat.url, timeout=WAIT_S, trust_env=False).text
        change_topic(chat.url, "tea")
        change_topic(chat.url, "coffee")

        leader = asyncio.run(talk_across_workers(chat.url))
        chat.skip()
        os.kill(leader, signal.SIGKILL)
        chat.expect(r"worker \d+ serves")
        assert asyncio.run(talk_across_workers(chat.url)) != leader

        chat.kill("hub")
        chat.expect(r"hub \| started")
        for _ in range(3):
            chat.expect("clears its cache")
        change_topic(chat.url, "milk")
        asyncio.run(talk_across_workers(chat.url))
