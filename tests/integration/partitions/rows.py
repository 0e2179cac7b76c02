"""A tenant for tests: a key-value table whose writes can also go through the outbox."""

import contextlib

import msgspec

from fdn.errors import Denied
from fdn.parts import PARTS, PartOf
from fdn.runtime.parts.part import Part
from fdn.services.partitions.part import PartitionsPart
from fdn.services.partitions.requests import ListPartitions
from fdn.services.partitions.tenant import OutboxEntry

encode, decode = msgspec.msgpack.encode, msgspec.msgpack.decode


class RowsTenant:
    def __init__(self, table):
        self.table, self.members, self.is_closed = table, [], False

    async def handle_request(self, sender, request):
        verb, *arguments = decode(request)
        result = getattr(self, verb)(*arguments)
        await self.table.write({})
        return encode(result)

    def put(self, changes):
        if self.table.refusal is not None and any(changes.values()):
            raise self.table.refusal
        self.table.write(changes)

    def scan(self):
        return dict(self.table.scan("", "~", 10**6))

    def send(self, target, tenant, requests):
        self.table.write({}, [OutboxEntry(target, tenant, encode(request)) for request in requests])

    def append(self, item):
        if item not in (items := self.table.get("list") or b""):
            self.table.write({"list": items + item})

    def guarded(self, item):
        if not self.table.get("open"):
            raise Denied("closed")
        self.append(item)

    def holders(self):
        return ()

    def on_members(self, alive):
        self.members.append(alive)

    def close(self):
        self.is_closed = True


class RowsPart(Part):
    def lead(self, table):
        return RowsTenant(table)


@contextlib.contextmanager
def listed(name="rows"):
    PARTS.append(PartOf(name, f"{__name__}:RowsPart"))
    try:
        yield
    finally:
        PARTS.pop()


async def part_of(node):
    return await node._parts.load(PartitionsPart)


async def ask(node, partition, *request, timeout=None):
    return decode(await (await part_of(node)).request_tenant(partition, "rows", encode(request), timeout=timeout))


async def listing(node):
    return await node._parts.respond("partitions", ListPartitions())
