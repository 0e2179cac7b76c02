"""Benchmark worker processes: the controller's handle on a worker, and the command loop inside a worker.

The controller (the `fdn bench` process) starts workers, which exchange the measured messages among themselves. It
controls each worker over stdin and stdout, so that no control traffic uses the sockets under test.

The protocol has one JSON object per line. A worker writes one object when it is ready, and then one reply per command.
A command is `{"order": NAME, **arguments}`. A worker exits when its stdin closes, so even SIGKILL of the controller
leaves no worker behind.
"""

import asyncio
import contextlib
import importlib
import itertools
import json
import select
import subprocess
import sys
import time
from collections.abc import Awaitable, Callable, Coroutine, Iterator, Mapping, Sequence
from typing import Any, Final

from fdn.errors import Error
from fdn.hosting.processes.launcher import launch

__all__ = (
    "ROLES",
    "BenchProcess",
    "main",
    "reply_and_receive",
    "run_loop",
    "serve_commands",
    "serve_commands_async",
    "timed_range",
)

# Role -> "module:function". The worker calls the function with the role's arguments as keywords.
ROLES: Final[Mapping[str, str]] = {
    "b0-receiver": "fdn.bench.one_connection:receiver",
    "b0-sender": "fdn.bench.one_connection:sender",
    "blob-holder": "fdn.bench.blob_nodes:holder",
    "blob-taker": "fdn.bench.blob_nodes:taker",
    "durable-publisher": "fdn.bench.durable_stream_nodes:publisher",
    "config-member": "fdn.bench.config:member",
    "etcd-locker": "fdn.bench.etcd_lock:locker",
    "etcd-writer": "fdn.bench.etcd:writer",
    "event-publisher": "fdn.bench.event_nodes:publisher",
    "event-subscriber": "fdn.bench.event_nodes:subscriber",
    "failover-voter": "fdn.bench.failover_nodes:voter",
    "failover-writer": "fdn.bench.failover_nodes:writer",
    "kv-voter": "fdn.bench.kv_nodes:voter",
    "kv-writer": "fdn.bench.kv_nodes:writer",
    "large-receiver": "fdn.bench.large_nodes:receiver",
    "large-sender": "fdn.bench.large_nodes:sender",
    "load-member": "fdn.bench.load_nodes:member",
    "lock-holder": "fdn.bench.lock_nodes:holder",
    "lock-member": "fdn.bench.lock_nodes:member",
    "mixed-receiver": "fdn.bench.mixed_nodes:receiver",
    "mixed-sender": "fdn.bench.mixed_nodes:sender",
    "node-hub": "fdn.bench.nodes:hub",
    "node-receiver": "fdn.bench.nodes:receiver",
    "node-sender": "fdn.bench.nodes:sender",
    "overload-client": "fdn.bench.overload_nodes:client",
    "overload-server": "fdn.bench.overload_nodes:server",
    "raw-asyncio-receiver": "fdn.bench.raw_asyncio:receiver",
    "raw-asyncio-sender": "fdn.bench.raw_asyncio:sender",
    "raw-receiver": "fdn.bench.raw:receiver",
    "raw-sender": "fdn.bench.raw:sender",
    "service-caller": "fdn.bench.service_nodes:caller",
    "service-instance": "fdn.bench.service_nodes:instance",
    "shared-receiver": "fdn.bench.shared_nodes:receiver",
    "shared-sender": "fdn.bench.shared_nodes:sender",
    "stream-client": "fdn.bench.stream_nodes:client",
    "stream-server": "fdn.bench.stream_nodes:server",
}
_READY_TIMEOUT_S: Final = 90.0  # a busy machine starts processes slowly
_EXIT_TIMEOUT_S: Final = 3.0


class BenchProcess:
    """The controller's handle on one worker process. As a context manager, it stops the worker on exit.

    Args:
        role: A key of `ROLES`, or a role that `program` knows.
        program: A command line to start instead of this module: another library's worker with the same protocol.
        **arguments: Keyword arguments for the role's function. They must be JSON values.

    Attributes:
        ready: The object that the worker wrote when it was ready, often with its endpoint.
    """

    def __init__(self, role: str, program: Sequence[str] = (), **arguments: Any) -> None:
        self.role = role
        command = [*(program or (sys.executable, "-m", "fdn.bench.worker")), role, json.dumps(arguments)]
        self._process = launch(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        try:
            self.ready = self.read_reply(_READY_TIMEOUT_S)
        except BaseException:
            self.close(at_once=True)
            raise

    def __enter__(self) -> "BenchProcess":
        return self

    def __exit__(self, kind: type[BaseException] | None, *exception: object) -> None:
        # After a failure or Ctrl-C, do not wait for the round to end.
        self.close(at_once=kind is not None)

    def send(self, order: str, **arguments: Any) -> None:
        """Send a command without waiting. Read its reply with `read_reply`."""
        assert self._process.stdin is not None
        try:
            self._process.stdin.write(json.dumps({"order": order, **arguments}).encode() + b"\n")
            self._process.stdin.flush()
        except BrokenPipeError:
            raise self._exit_error() from None

    @property
    def pid(self) -> int:
        """The worker's process id."""
        return self._process.pid

    def request(self, order: str, timeout_s: float, **arguments: Any) -> dict[str, Any]:
        """Send a command, and return its reply."""
        self.send(order, **arguments)
        return self.read_reply(timeout_s)

    def signal(self, number: int) -> None:
        """Send a signal to the worker. After SIGSTOP, send SIGCONT before `close`."""
        self._process.send_signal(number)

    def close(self, at_once: bool = False) -> None:
        """Stop the worker. Unless `at_once` is set, first close its stdin and let it exit by itself. Idempotent."""
        assert self._process.stdin is not None
        # Leaving the `with` block stops the process if it still runs.
        with self._process, contextlib.suppress(BrokenPipeError, subprocess.TimeoutExpired):
            if not at_once:
                self._process.stdin.close()
                self._process.wait(_EXIT_TIMEOUT_S)

    def read_reply(self, timeout_s: float) -> dict[str, Any]:
        """Wait for the reply to the last command, and return it.

        Raises:
            Error: The worker has exited, or does not reply within `timeout_s`.
        """
        assert self._process.stdout is not None
        if not select.select([self._process.stdout], [], [], timeout_s)[0]:
            raise Error(f"the {self.role} process did not answer within {timeout_s:g} s", hint="is the machine busy?")
        line = self._process.stdout.readline()
        if not line:
            raise self._exit_error()
        reply: dict[str, Any] = json.loads(line)
        return reply

    def _exit_error(self) -> Error:
        status = self._process.wait()
        return Error(f"the {self.role} process ended with status {status}", hint="see its output above")


def reply_and_receive(reply: Mapping[str, Any]) -> dict[str, Any] | None:
    """In a worker: write a reply, and block for the next command. Return None when stdin has closed."""
    sys.stdout.write(json.dumps(reply) + "\n")
    sys.stdout.flush()
    line = sys.stdin.readline()
    return json.loads(line) if line else None


def serve_commands(ready: Mapping[str, Any], execute: Callable[[dict[str, Any]], dict[str, Any]]) -> None:
    """In a worker: write the ready message, then execute commands and reply to each until stdin closes."""
    reply: Mapping[str, Any] = ready
    while (command := reply_and_receive(reply)) is not None:
        reply = execute(command)


async def serve_commands_async(
    ready: Mapping[str, Any], execute: Callable[[dict[str, Any]], Awaitable[Mapping[str, Any]]]
) -> None:
    """Execute commands as `serve_commands` does, but on an event loop, which keeps running between commands."""
    reply = ready
    while (command := await asyncio.to_thread(reply_and_receive, reply)) is not None:
        reply = await execute(command)


def timed_range(limit: int, seconds: float, step: int) -> Iterator[int]:
    """Yield the numbers below `limit` until `seconds` have passed. Read the clock once per `step` numbers."""
    # Chained ranges: a Python generator in the measured loop would cost as much as a tenth of a cast.
    return itertools.chain.from_iterable(_spans(limit, seconds, step))


def _spans(limit: int, seconds: float, step: int) -> Iterator[range]:
    ends_at = time.perf_counter() + seconds
    for start in range(0, limit, step):
        yield range(start, min(start + step, limit))
        if time.perf_counter() >= ends_at:
            return


def run_loop(work: Callable[[], Coroutine[Any, Any, None]]) -> None:
    """Run a worker's coroutine with the process settings and event loop of `fdn node run`."""
    from fdn.hosting.process_tuning import settle_process  # imported late: bare pyzmq roles must not load it

    settle_process()
    asyncio.run(work())


def main() -> None:
    """Run the role that the command line names, with its JSON arguments. An `async def` role gets an event loop."""
    module, _, function = ROLES[sys.argv[1]].partition(":")
    # A plain function runs to its end in this call. An `async def` only returns its coroutine.
    work = getattr(importlib.import_module(module), function)(**json.loads(sys.argv[2]))
    if isinstance(work, Coroutine):
        run_loop(lambda: work)


if __name__ == "__main__":
    main()
