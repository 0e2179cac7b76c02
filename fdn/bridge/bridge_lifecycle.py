"""The life cycle of a bridge: connects its clients, opens its sockets, runs them, and stops them gracefully."""

import asyncio
import contextlib
from collections.abc import Callable, Coroutine, Mapping, Sequence
from typing import Any, Final

from fdn.bridge.bridge_end import BridgeEnd
from fdn.bridge.callers import serve_callers
from fdn.bridge.one_way import forward
from fdn.bridge.options import BridgeOptions
from fdn.bridge.pulls import feed_pulls
from fdn.bridge.repliers import serve_repliers
from fdn.bridge.sockets import BridgeSocket
from fdn.bridge.subs import feed_subs
from fdn.bridge.tunnels.affinity import Affinity
from fdn.bridge.tunnels.calling_end import CallingEnd
from fdn.bridge.tunnels.direct_end import DirectEnd
from fdn.bridge.tunnels.serving_end import ServingEnd
from fdn.client.client import Client

__all__ = ("run_bridge",)

# The coroutine that runs a bridge socket, by the socket type of the external ZeroMQ program that it talks to.
_ROLES: Final[Mapping[str, Callable[[Any, Client], Coroutine[Any, Any, None]]]] = {
    "req": serve_callers,
    "dealer": serve_callers,
    "rep": serve_repliers,
    "router": serve_repliers,
    "pub": forward,
    "push": forward,
    "sub": feed_subs,
    "pull": feed_pulls,
    "tunnel": lambda tunnel, _: tunnel.run(),
}


async def run_bridge(
    described: Sequence[BridgeOptions],
    new_client: Callable[[], Client],
    on_ready: Callable[[list[BridgeEnd]], object],
    stopped: "asyncio.Future[None]",
    grace_s: float,
) -> list[BridgeEnd]:
    """Run the sockets until `stopped` is done. Finish the accepted work within `grace_s`, and return the sockets.

    Raises:
        Error: An address or key cannot be used, or no node admits the bridge.
    """
    async with contextlib.AsyncExitStack() as stack:
        # The clients connect first, so that a bridge without a cluster takes no message from a program.
        clients = [await stack.enter_async_context(contextlib.aclosing(new_client())) for _ in described]
        for client in clients:
            client._receive_plain_forms()
            await client.connect(wait=client.timeout)
        stacks = [await stack.enter_async_context(contextlib.AsyncExitStack()) for _ in described]
        affinity = Affinity(described)
        sockets = [_open(*each, affinity) for each in zip(described, stacks, clients, strict=True)]
        roles = []
        for socket, client in zip(sockets, clients, strict=True):
            socket.all_ends = sockets
            # For a REP or ROUTER, `timeout=` limits the wait for the program's reply, not the client's calls.
            if socket.options.timeout and not socket.options.is_replier:
                client.timeout = socket.options.timeout
            roles.append(socket.spawn(_ROLES[socket.options.kind](socket, client)))
        try:
            on_ready(sockets)
            ended, _ = await asyncio.wait([stopped, *roles], return_when=asyncio.FIRST_COMPLETED)
            for each in ended:
                each.result()  # only a bug ends a socket's task; raise it, so that no dead socket stays open
        finally:
            await asyncio.gather(
                *(_stop(socket, socket_stack, grace_s) for socket, socket_stack in zip(sockets, stacks, strict=True))
            )
    return sockets


def _open(options: BridgeOptions, stack: contextlib.AsyncExitStack, client: Client, affinity: Affinity) -> BridgeEnd:
    if options.kind != "tunnel":
        return BridgeSocket(options, stack)
    if options.direct:
        return DirectEnd(options, stack, client, affinity)
    return (CallingEnd if options.binds else ServingEnd)(options, stack, client, affinity)


async def _stop(socket: BridgeEnd, stack: contextlib.AsyncExitStack, grace_s: float) -> None:
    """Close a socket as soon as its work has ended. Left open, it would take messages that it cannot forward."""
    await socket.stop(grace_s)
    await stack.aclose()
