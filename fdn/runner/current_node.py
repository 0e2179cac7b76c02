"""Finds the node of code that has no parameter for it, such as a call of `task.delay()`."""

import asyncio
import contextvars
import sys
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol

if TYPE_CHECKING:
    from fdn.runner.thread_run import ThreadRun
    from fdn.runtime.loops.fork import ForkGuard

__all__ = ("CurrentNode", "CurrentRun", "current_node", "current_run_var", "node_id_var", "transaction_var")


class CurrentNode(Protocol):
    """The members of `fdn.Node` with which code picks a node of its process. `Node` itself is in a higher layer."""

    _loop: asyncio.AbstractEventLoop
    _guard: "ForkGuard"
    _draining: bool
    _injected: Mapping[type, object]

    @property
    def node_id(self) -> str: ...
    @property
    def name(self) -> str: ...


class CurrentRun(NamedTuple):
    """The running task or workflow step.

    Attributes:
        node: Its node, or None on a client.
        threads: The calls of `asyncio.to_thread` that still run although their await was cancelled.
    """

    node: CurrentNode | None
    threads: "set[ThreadRun]"


current_run_var = contextvars.ContextVar[CurrentRun | None]("fdn_current_run", default=None)
# The id of the node whose handler or lifespan runs, or empty.
node_id_var = contextvars.ContextVar("fdn_node_id", default="")
# Takes the name and the `NewTask` of each `delay` into a commit of the running code, such as that of an actor's call.
# It returns False if it has no commit to offer, and `delay` then submits the task itself.
transaction_var = contextvars.ContextVar[Callable[[str, Any], bool] | None]("fdn_transaction", default=None)


def current_node(node_id: str = "") -> CurrentNode | None:
    """Return the node of the running task, or else a running node of this process, or None.

    Among running nodes, it prefers `node_id` or else the handler's node, then a node on the current loop, then a node
    that is not draining.
    """
    if (run := current_run_var.get()) is not None and run.node is not None and not run.node._guard.forked:
        return run.node  # even a stopped node, so that a leftover thread reaches no other cluster
    loop = asyncio._get_running_loop()
    node_id = node_id or node_id_var.get()

    def distance(node: CurrentNode) -> tuple[bool, bool, bool, str]:
        return node.node_id != node_id, node._loop is not loop, node._draining, node.name

    nodes: list[CurrentNode] = list(getattr(sys.modules.get("fdn.node"), "_running", ()))
    return min((it for it in nodes if not it._guard.forked and it._loop.is_running()), key=distance, default=None)
