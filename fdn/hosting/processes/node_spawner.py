"""`NodeSpawner`: starts nodes as child processes, and preforks a group of them so that fdn is imported only once.

`fdn.hosting.processes.prefork` forks idle *spare* processes, and this process adopts them as a child subreaper. Only
the first start of a group uses spares. A later start runs a new interpreter, and so uses the version of fdn that is
installed by then.

If a node's process crashes, its forked children are killed. Its pipes are closed shortly after any exit, because a
surviving child could hold them open, and their readers would then never end.
"""

import asyncio
import contextlib
import json
import os
import signal
import socket
import sys
import threading
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from typing import IO, Any, Final, TypeAlias

from fdn.hosting.drain_barrier import DrainBarrier
from fdn.hosting.processes import leash

__all__ = ("ChildProcess", "NodeSpawner", "spawn")

_PREFORK_NODES_MIN: Final = 4  # the smallest group that is preforked; fewer nodes start as quickly in parallel
_PIPE_DRAIN_S: Final = 1.0  # for the last output of an ended process, whose children may keep its pipes open


class _Supervised(asyncio.subprocess.SubprocessStreamProtocol):
    transport: asyncio.SubprocessTransport

    def connection_made(self, transport: Any) -> None:
        self.transport = transport
        super().connection_made(transport)

    def process_exited(self) -> None:
        _end_group(self.transport.get_pid(), self.transport.get_returncode() or 0, self._close_pipes)
        super().process_exited()

    def _close_pipes(self) -> None:
        for number in range(3):
            if (pipe := self.transport.get_pipe_transport(number)) is not None:
                pipe.close()


def _end_group(pid: int, status: int, close_pipes: Callable[[], None]) -> None:
    """Clean up after an ended process: kill its children if it has crashed, and close its pipes soon."""
    if status:
        with contextlib.suppress(ProcessLookupError, PermissionError):  # the process group is empty
            os.killpg(pid, signal.SIGKILL)
    asyncio.get_running_loop().call_later(_PIPE_DRAIN_S, close_pipes)


async def spawn(command: list[str], *, limit: int = 2**16, **options: Any) -> asyncio.subprocess.Process:
    """Start `command` in a session of its own. The options are those of `asyncio.create_subprocess_exec`."""
    loop = asyncio.get_running_loop()
    transport, protocol = await loop.subprocess_exec(
        lambda: _Supervised(limit, loop), *command, start_new_session=True, **options
    )
    return asyncio.subprocess.Process(transport, protocol, loop)


class _Spare:
    """An adopted spare process, with the subset of `asyncio.subprocess.Process` that the callers use."""

    def __init__(self, pid: int, command_socket: socket.socket) -> None:
        self.pid = pid
        self.command_socket = command_socket
        self.returncode: int | None = None
        self.stdout: asyncio.StreamReader | None = None
        self.stderr: asyncio.StreamReader | None = None
        self._loop = asyncio.get_running_loop()
        self._ended = asyncio.Event()
        self._pipes = contextlib.ExitStack()
        threading.Thread(target=self._reap, name="fdn-reaper", daemon=True).start()

    async def wait(self) -> int:
        await self._ended.wait()
        assert self.returncode is not None
        return self.returncode

    async def run(
        self, command: list[str], env: Mapping[str, str], stderr: IO[bytes] | None, limit: int, pass_fds: Sequence[int]
    ) -> None:
        """Send the spare its command line, environment and standard streams, which makes it run the command."""
        # `theirs` closes this process's copies of the child's pipe ends. `_pipes` keeps the other ends until the child
        # exits.
        with self.command_socket, contextlib.ExitStack() as theirs:
            stdin, leash_end = os.pipe()
            theirs.callback(os.close, stdin)
            self._pipes.callback(os.close, leash_end)
            self.stdout, output = await self._pipe(theirs, limit)
            self.stderr, errors = await self._pipe(theirs, limit) if stderr is None else (None, stderr.fileno())
            # The last list has the descriptor numbers that the sent descriptors get in the child.
            message = json.dumps([command, dict(env), [0, 1, 2, *pass_fds]]).encode()
            # The descriptors travel with the first byte of the message.
            socket.send_fds(self.command_socket, [message[:1]], [stdin, output, errors, *pass_fds])
            await self._loop.sock_sendall(self.command_socket, message[1:])

    async def _pipe(self, theirs: contextlib.ExitStack, limit: int) -> tuple[asyncio.StreamReader, int]:
        """Create a pipe for the child's output. Return its reader, and the descriptor for the child to write to."""
        reading, writing = os.pipe()
        theirs.callback(os.close, writing)
        reader = asyncio.StreamReader(limit)
        file = os.fdopen(reading, "rb", buffering=0)
        transport, _ = await self._loop.connect_read_pipe(lambda: asyncio.StreamReaderProtocol(reader), file)
        self._pipes.callback(transport.close)
        return reader, writing

    def _reap(self) -> None:
        status = os.waitstatus_to_exitcode(os.waitpid(self.pid, 0)[1])
        with contextlib.suppress(RuntimeError):  # the loop has closed
            self._loop.call_soon_threadsafe(self._on_end, status)

    def _on_end(self, status: int) -> None:
        self.returncode = status
        self._ended.set()
        _end_group(self.pid, status, self._pipes.close)


ChildProcess: TypeAlias = asyncio.subprocess.Process | _Spare


class NodeSpawner:
    """Starts nodes as children of this process, each in a session of its own. Use it on the main thread."""

    def __init__(self) -> None:
        self.barrier = DrainBarrier()
        self._spares: list[_Spare] = []

    @contextlib.asynccontextmanager
    async def preforked(self, count: int) -> AsyncIterator[None]:
        """Keep spare processes for the next `count` starts within the block, if this system allows it."""
        try:
            if count >= _PREFORK_NODES_MIN and sys.platform == "linux":
                with contextlib.suppress(OSError):  # each node then hits the same error itself, and reports it
                    await self._fork(count)
            yield
        finally:
            while self._spares:
                self._spares.pop().command_socket.close()

    async def spawn(
        self,
        arguments: Sequence[str],
        env: Mapping[str, str],
        *,
        stderr: IO[bytes] | None = None,
        limit: int = 2**16,
        pass_fds: Sequence[int] = (),
    ) -> ChildProcess:
        """Run `fdn` with `arguments` as a child that dies with this process. Its output is piped.

        Its standard input is the pipe of `fdn.hosting.processes.leash`.
        """
        command = leash.command("fdn.cli", *arguments)
        env = {**env, **self.barrier.environment}
        pass_fds = (*pass_fds, self.barrier.descriptor)
        if self._spares:
            spare = self._spares.pop()
            with contextlib.suppress(ConnectionError):  # the spare has died
                await spare.run(command, env, stderr, limit, pass_fds)
                return spare
        pipe = asyncio.subprocess.PIPE
        options = {"stdin": pipe, "stdout": pipe, "stderr": stderr or pipe, "env": env, "pass_fds": pass_fds}
        return await spawn(command, limit=limit, **options)

    async def _fork(self, count: int) -> None:
        """Run the prefork program, and adopt the `count` spares that it leaves behind."""
        with contextlib.ExitStack() as stack:
            pairs = [tuple(map(stack.enter_context, socket.socketpair())) for _ in range(count)]
            numbers = [theirs.fileno() for _, theirs in pairs]
            reading, writing = os.pipe()  # Python detects at startup whether its standard streams are pipes
            stack.callback(os.close, reading)
            stack.callback(os.close, writing)
            stack.enter_context(leash.adopting_orphans())
            command = leash.command("fdn.hosting.processes.prefork", *map(str, numbers))
            forker = await spawn(command, stdin=reading, stdout=writing, stderr=writing, pass_fds=numbers)
            try:
                await forker.wait()
            except asyncio.CancelledError:
                with contextlib.suppress(ProcessLookupError):
                    os.kill(forker.pid, signal.SIGKILL)
                await forker.wait()
                raise
            for ours, _ in pairs:
                ours.setblocking(False)
                with contextlib.suppress(BlockingIOError):  # the fork has failed
                    # The prefork program has sent the spare's pid on its socket.
                    self._spares.append(_Spare(int(ours.recv(32)), ours.dup()))
