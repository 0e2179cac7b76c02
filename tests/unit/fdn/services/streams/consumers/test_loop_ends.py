"""What becomes of an iterator's event when its loop, its reader or its subscription ends."""

import asyncio
import contextlib

import pytest

from fdn.testing import virtual
from tests.unit.fdn.services.streams.consumers.orders import group, ordering


async def publish_keyed(node, count):
    for order in range(count):
        await node.publish("orders.new", order, key="customer")
