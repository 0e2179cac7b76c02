"""A program for the last release. It fails unless each value of `exits_app` arrives plain, and prints its version."""

import sys

import msgspec
from exits_app import CHUNKS, FILE, SMALL, Shelf, plain, shown

import fdn.sync


def check(value, size=SMALL):
    assert shown(value) == shown(plain(size)), shown(value)


@fdn.App().task(name="released")
def released(value):
    check(value, len(value["padding"]))


with fdn.sync.Client(sys.argv[1], cluster="test", key_file="", timeout=30) as client:
    client.serve("released", lambda value: check(value))
    client.call("sample.ask@n1", {"target": "released", "size": SMALL})
    client.work(released)
    for size in (SMALL, FILE, CHUNKS):
        check(client.call("sample.reply", size), size)
        check(client.submit("make", size).result(), size)
        client.call("sample.assign", {"task": "released", "size": size})
        with client.subscribe("released") as events:
            client.call("sample.tell", {"subject": "released", "size": size})
            check(events.next(30).payload, size)
    [item] = client.stream("sample.items", 1)
    check(item)
    [replayed] = client.replay("stored.released")
    check(replayed.payload)
    with client.subscribe("stored.released", durable="released") as events:
        check(events.next(30).payload)
    check(client.actor(Shelf.fill, "released")())
    run = client.tasks.run("cart", "released")
    check(run.update("value", 0))
    check(run.query("value"))
    check(run.steps()[0].result)
    check(msgspec.msgpack.decode(msgspec.msgpack.decode(run.export())["packed"])[0][0], CHUNKS)
print(fdn.__version__)
