"""Spawns a node's process in its own session, and cleans up after its exit.

If the process crashes, its forked children are killed. Its pipes are closed shortly after any exit, because a surviving
child could hold them open, and their readers would then never end.
"""

import asyncio
import contextlib
import os
import signal
from collections.abc import Callable
from typing import Any, Final

__all__ = ("end_group", "spawn")

_PIPE_DRAIN_S: Final = 1.0  # for the last output of an ended process, whose children may keep its pipes open


class _Supervised(asyncio.subprocess.SubprocessStreamProtocol):
    transport: asyncio.SubprocessTransport

    def connection_made(self, transport: Any) -> None:
        self.transport = transport
        super().connection_made(transport)

    def process_exited(self) -> None:
        end_group(self.transport.get_pid(), self.transport.get_returncode() or 0, self._close_pipes)
        super().process_exited()

    def _close_pipes(self) -> None:
        for number in range(3):
            if (pipe := self.transport.get_pipe_transport(number)) is not None:
                pipe.close()


def end_group(pid: int, status: int, close_pipes: Callable[[], None]) -> None:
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
