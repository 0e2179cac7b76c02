"""The program of one host: a node under a light, steady load that prints each operation as a line of JSON.

It ends when its standard input closes. All hosts share one monotonic clock.
"""

import asyncio
import contextlib
import functools
import json
import logging
import os
import random
import sys
import time

import fdn
from fdn.settings import RelaySettings
from fdn.transports.zmq import tcp_backoff

NAMES = ("n1", "n2", "n3", "n4", "n5")
ORDERED = ("cast", "event", "keyed")
TIMEOUT_S = 3.0
LOCK_TTL_S = 8.0
_PAUSE_S = 0.5


def record(kind, **fields):
    print(json.dumps({"kind": kind, "at": time.monotonic(), **fields}), flush=True)


@contextlib.contextmanager
def operation(kind, **fields):
    """Record an operation when it begins, since the process may be killed, and again when it ends."""
    fields |= {"began": time.monotonic(), "error": ""}
    if "input" in fields:
        record("invoked", op=kind, **fields)
    try:
        yield fields
    except fdn.Error as error:
        fields["error"] = f"{type(error).__name__}: {error.message}"
    record(kind, **fields)


class Load:
    """Each method is one step that `run` repeats."""

    def __init__(self, node, group):
        self._node = node
        self._group = group
        self._next = NAMES[(NAMES.index(node.name) + 1) % len(NAMES)]
        self._others = [name for name in NAMES if name != node.name]
        self._view = None

    async def run(self):
        node = self._node
        node.serve("name", lambda: node.name)
        node.serve("cast", _receiver("cast"))
        for how in ("event", "keyed"):
            await node.subscribe(f"{how}.{node.name}", _receiver(how))
        steps = [self.calls, self.register, self.number, self.session, self.own_lock, self.next_lock, self.shared_lock]
        for step in (*steps, self.kept_lock, *(functools.partial(self.send, how) for how in ORDERED)):
            self._group.create_task(_repeat(step, _PAUSE_S))
        await _repeat(self.view, 0.1)

    async def view(self):
        members = self._node.members()
        leaders = [
            (it.raft_status.term, it.name) for it in members if it.raft_status and it.raft_status.role == "leader"
        ]
        view = {
            "status": {it.name: it.status for it in members},
            "relayed": [it.name for it in members if it.via],
            "leader": max(leaders, default=(0, ""))[1],
            "voters": sum(bool(it.raft_status) and it.raft_status.role in ("leader", "voter") for it in members),
        }
        if view != self._view:
            self._view = view
            record("view", **view)

    async def calls(self):
        """Calls begin at a steady rate, whether or not earlier calls hang."""
        for name in self._others:
            self._group.create_task(self._call("call", f"name@{name}", to=name))
        self._group.create_task(self._call("retried", "name", retry=3))

    async def _call(self, kind, target, retry=None, to=""):
        with operation(kind, to=to) as it:
            it["output"] = await self._node.call(target, timeout=TIMEOUT_S, retry=retry)

    async def send(self, how):
        with contextlib.suppress(fdn.Error):
            if how == "cast":
                await self._node.cast(f"cast@{self._next}", time.monotonic())
            else:
                options = {"delivery": "effectively_once", "key": "one"} if how == "keyed" else {}
                await self._node.publish(f"{how}.{self._next}", time.monotonic(), **options)

    async def register(self):
        kv, key, value = self._node.kv, random.choice("xyz"), f"{self._node.name} {time.monotonic_ns()}"
        kind = random.choice(("get", "put", "cas"))
        if kind == "put":
            with operation("put", key=key, input=value):
                await kv.put(key, value, timeout=TIMEOUT_S)
            return
        with operation("get", key=key) as read:
            read["output"] = _text(await kv.get(key, timeout=TIMEOUT_S))
        if kind == "cas" and read.get("output"):
            with operation("cas", key=key, input=[read["output"], value]) as it:
                try:
                    await kv.cas(key, value, expected=read["output"], timeout=TIMEOUT_S)
                    it["output"] = True
                except fdn.Conflict as conflict:
                    if "row" not in conflict.facts:
                        raise
                    it |= {"output": False, "found": _text(conflict.facts["row"])}

    async def number(self):
        with operation("number") as it:
            it["output"] = await self._node.counter("numbers").add(timeout=TIMEOUT_S)

    async def session(self):
        """An ephemeral key keeps its revision for as long as the node keeps its session."""
        kv, key = self._node.kv, f"session/{self._node.name}/{os.getpid()}"
        with operation("session") as it:
            row = await kv.get(key, timeout=TIMEOUT_S)
            it["output"] = row.modified if row else await kv.put(key, "", ephemeral=True, timeout=TIMEOUT_S)
        await asyncio.sleep(2 * _PAUSE_S)

    async def own_lock(self):
        """Hold a lock until it is lost, so that every fault hits a holder."""
        await self._hold(self._node.name, sys.maxsize)

    async def kept_lock(self):
        """Hold a lock with the default lease, which no other process wants."""
        await self._hold(f"kept-{os.getpid()}", sys.maxsize, ttl=None)

    async def next_lock(self):
        """Take the next host's lock as soon as that host loses it."""
        await self._hold(self._next, 2)

    async def shared_lock(self):
        await self._hold("shared", 2)

    async def _hold(self, name, looks, ttl=LOCK_TTL_S):
        with contextlib.suppress(fdn.Error):
            async with self._node.lock(name, ttl=ttl, timeout=30) as hold:
                for _ in range(looks):
                    at = time.monotonic()  # before the look: the lock was held then, however late the look is
                    if hold.state == "expired":
                        return
                    record("holds", at=at, lock=name, token=hold.token)
                    await asyncio.sleep(_PAUSE_S)


def _text(row):
    return None if row is None else bytes(row.value).decode()


def _receiver(how):
    def receive(sent: float) -> None:
        record("received", how=how, began=sent)

    return receive


async def _repeat(step, pause_s):
    while True:
        await step()
        await asyncio.sleep(pause_s * random.uniform(0.5, 1.5))


def _stamp(line):
    line.monotonic = time.monotonic()
    return True


async def main(settings):
    logging.basicConfig(level=logging.INFO, format="%(monotonic).3f %(levelname)s %(message)s")
    logging.root.handlers[0].addFilter(_stamp)
    with contextlib.suppress(PermissionError):
        os.nice(-5)  # a real host does not wait for a processor behind other tests
    asyncio.get_running_loop().add_reader(sys.stdin, os._exit, 0)
    if os.environ.get("HOSTS_OLD_KERNEL"):
        tcp_backoff._RTO_MAX_MS = 9999  # an unknown option, as before Linux 6.15
    relay = RelaySettings(enabled=not os.environ.get("HOSTS_WITHOUT_RELAYS"))
    async with fdn.Node(**settings, relay=relay) as node, asyncio.TaskGroup() as group:
        await Load(node, group).run()


if __name__ == "__main__":
    asyncio.run(main(json.loads(sys.argv[1])))
