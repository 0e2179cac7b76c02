"""Gives the feeds an in-memory node to ask."""

import contextlib
import json

import fdn
from fdn.services.dashboard.feed_registry import ACTIONS, FEEDS


def asker(here):
    return lambda request, payload=None, *, node=None: here.ask(node or here.name, request, payload)


async def feed(here, name, /, **parameters):
    return json.loads(json.dumps(await FEEDS[name](asker(here), parameters)))


async def act(here, name, /, **fields):
    await ACTIONS[name](asker(here), {"actor": "ada", **fields})


async def order(node, *items):
    for item in items:
        with contextlib.suppress(fdn.RemoteError):
            await node.call("orders.place", item)
