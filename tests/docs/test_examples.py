"""Each example does what its page says, with real processes: through its kills, and its Ctrl-C."""

import asyncio
import contextlib
import os
import re
import signal
import sqlite3
from collections.abc import AsyncIterator

import aiohttp
import httpx
import pytest

from fdn.testing import eventually
from tests.docs.examples import EXAMPLES, Example, sell_through_a_kill, source_files
from tests.docs.snippets import ROOT
from tools.testing import components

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


def skip_without_c() -> None:
    if reason := components.missing_c(ROOT):
        pytest.skip(reason)


def plotted_sensors(url: str) -> set[str]:
    with httpx.stream("GET", f"{url}/readings", timeout=WAIT_S, trust_env=False) as response:
        subjects = (line.split()[1] for line in response.iter_lines() if line)
        first = next(subjects)
        return {first, next(subject for subject in subjects if subject != first)}


@pytest.mark.long
def test_the_laboratory_records_every_reading_and_passes_the_lock_on(tmp_path):
    skip_without_c()
    with Example("laboratory", tmp_path) as laboratory:
        laboratory.expect(r"holds (\d+) of \1 readings")
        laboratory.kill(holder := laboratory.expect(r"(\w+) \| holds the oven")[1])
        laboratory.expect(rf" (?!{holder} )\w+ \| holds the oven")
        laboratory.expect(rf"{holder} \| holds the oven")
        assert "<title>Laboratory" in httpx.get(laboratory.url, timeout=WAIT_S, trust_env=False).text
        assert plotted_sensors(laboratory.url) == {"readings.pressure", "readings.temperature"}

        laboratory.kill("recorder")
        laboratory.expect(r"recorder \| started")
        for _ in range(3):
            stored = int(laboratory.expect(r"holds (\d+) of \1 readings")[1])
        with contextlib.closing(sqlite3.connect(laboratory.data / "readings.db")) as database:
            query = (
                "SELECT count(DISTINCT number), min(number), max(number) FROM readings WHERE id <= ? GROUP BY sensor"
            )
            sensors = database.execute(query, [stored]).fetchall()
        assert [last - first + 1 - count for count, first, last in sensors] == [0, 0]

        laboratory.kill("oven")
        laboratory.expect(r"oven \| started")
        laboratory.expect("holds the oven")
        laboratory.expect(r"holds (\d+) of \1 readings")


@pytest.mark.long
def test_the_camera_pipeline_survives_its_stages(tmp_path):
    both_locators = r"frames \{'locator-1': \d+, 'locator-2': \d+\}, [1-9]\d* so far without a copy"
    with Example("camera", tmp_path) as camera, httpx.Client(timeout=WAIT_S, trust_env=False) as session:
        camera.expect(both_locators)
        assert "<title>Camera" in session.get(camera.url).text
        session.put(f"{camera.url}/exposure", json=20).raise_for_status()
        eventually("the spot is bright", lambda: max(session.get(f"{camera.url}/preview").content) > 190, WAIT_S)

        with camera.absent("locator-1"):
            camera.expect(r"frames \{'locator-2': \d+\}")
        camera.expect(both_locators)

        with camera.absent("cleaner"):
            camera.expect(r"frames \{\}")
            camera.expect("exposure 20 ms, read in")
        camera.expect(both_locators)


@pytest.mark.long
def test_the_training_survives_a_worker_and_its_notebook(tmp_path):
    with Example("training", tmp_path) as training:
        first_loss = float(training.expect(r"step +10  workers 3  loss +(\S+)")[1])
        training.kill("worker-2")
        training.expect(r"worker-2 \| has loaded")
        assert float(training.expect(r"workers 3  loss +(\S+)")[1]) < first_loss

        training.kill("notebook")
        assert float(training.expect(r"step +10  workers 3  loss +(\S+)")[1]) == pytest.approx(first_loss)
        training.expect("step +50 ")


@pytest.mark.long
def test_the_fleet_answers_every_request_through_each_kill(tmp_path):
    skip_without_c()
    with Example("fleet", tmp_path) as fleet:
        for name in ("server-c", "bridge-c", "node-1", None):
            fleet.expect("from C")
            fleet.expect("from Python")
            if name:
                fleet.kill(name)
                fleet.expect("from Python")
                fleet.expect(rf" {name} \| " + ("node node-1 is ready" if name == "node-1" else "started"))
        replies = re.findall(r"client \| (?!started)(.+?)(?:, from \w+)?$", fleet.printed(), re.MULTILINE)
        assert replies == [f"HELLO {number}" for number in range(1, len(replies) + 1)]


def test_the_shop_completes_the_order_of_a_killed_node(tmp_path):
    sell_through_a_kill(tmp_path)
