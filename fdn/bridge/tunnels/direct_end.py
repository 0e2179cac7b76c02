"""The tunnel with `direct=true`: a node only finds the server, and the bridge relays the bytes between two sockets."""

import asyncio
import contextlib
import hashlib
import itertools
import logging
import random
from typing import Any, Final

from fdn.bridge.bridge_end import STOPPING
from fdn.bridge.tunnels.instances import find_instances
from fdn.bridge.tunnels.program_socket import ProgramSocket
from fdn.bridge.tunnels.tunnel_end import ListeningEnd
from fdn.errors import Denied, NotFound, Unreachable
from fdn.transports.endpoint import Endpoint
from fdn.transports.errors import EndpointInvalid

__all__ = ("DirectEnd",)

_log = logging.getLogger(__name__)
_LOOKUP_S: Final = 5.0


class DirectEnd(ListeningEnd):
    """Dials a healthy instance of an external service for each connection."""

    def _set_up(self, stack: contextlib.ExitStack) -> list[str]:
        self._turns = itertools.count(random.getrandbits(16))
        return super()._set_up(stack)

    async def run(self) -> None:
        """Accept connections until the bridge stops."""
        if self.client.key_file:
            _log.info("%s: fdn does not encrypt the direct path; the programs may use their own CURVE", self)
        await super().run()

    async def _carry(self, program: ProgramSocket) -> None:
        server = await self._when_served(program, self._dial)
        finished = asyncio.Event()
        self.add(program, lambda: server.unwritten)
        try:
            self._relay(program, server, finished)
            self._relay(server, program, finished)
            await finished.wait()
        finally:
            if not finished.is_set():
                self.warn_of_break(STOPPING)
            for each in (program, server):
                each.close(is_broken=not finished.is_set())
            self.remove(program)

    def _relay(self, source: ProgramSocket, target: ProgramSocket, finished: asyncio.Event) -> None:
        """Copy one direction. It holds at most one chunk, so back-pressure reaches the source."""

        def on_readable() -> None:
            if chunk := source.read(self.buffer):
                target.write(chunk)
                if target.unwritten:
                    source.unwatch()
            elif chunk is not None:
                target.write_end(is_reset=source.was_reset)

        def on_written() -> None:
            if target.is_flushed and (source.is_flushed or source.was_reset):
                finished.set()
            elif not target.unwritten:
                source.watch(on_readable)

        target.on_written = on_written
        source.watch(on_readable)

    async def _dial(self) -> ProgramSocket:
        name = self.options.name
        rows = await self._find_external(name)
        if not rows:
            hint = f"run: fdn service register {name} --endpoint HOST:PORT --check tcp:"
            raise NotFound(f"no external service is named {name!r}", hint=hint)
        healthy = sorted((it for it in rows if it["ready"] and it["health"] != "critical"), key=lambda it: it["node"])
        if not healthy:
            raise Unreachable(f"no instance of {name} is healthy", hint="`fdn service ls` shows their health")
        if await self._is_grouped({it["node"] for it in rows}):
            # Rendezvous hashing gives each name of this bridge the same order of nodes.
            healthy.sort(key=lambda it: hashlib.sha256(f"{self.affinity.bridge} {it['node']}".encode()).digest())
        else:
            first = next(self._turns) % len(healthy)
            healthy = healthy[first:] + healthy[:first]
        healthy.sort(key=lambda it: it["status"] != "alive")
        endpoints = []
        for row in healthy:
            try:
                endpoints.append(Endpoint.parse(f"tcp://{row['endpoint']}"))
            except EndpointInvalid as error:
                self.warn("the instance of %s at node %s cannot be dialled: %s", name, row["node"], error)
        return await self.dial_any(endpoints)

    async def _find_external(self, name: str) -> list[dict[str, Any]]:
        return [it for it in await find_instances(self.client, name, _LOOKUP_S) if it["external"]]

    async def _is_grouped(self, nodes: set[str]) -> bool:
        """Return whether several of these nodes also have another name that this bridge calls directly."""
        for name in self.affinity.direct_names - {self.options.name} if len(nodes) > 1 else ():
            with contextlib.suppress(Denied):
                if sum(it["node"] in nodes for it in await self._find_external(name)) > 1:
                    return True
        return False
