"""Starts a node's process so that its end is seen, and its forked children end with it when it crashes."""

import asyncio
import contextlib
import os
import signal
from typing import Any, Final

__all__ = ("spawn",)

_PIPES_S: Final = 1.0  # for the last output of an ended process, whose children may keep its pipes open


class _Supervised(asyncio.subprocess.SubprocessStreamProtocol):
    transport: asyncio.SubprocessTransport

    def connection_made(self, transport: Any) -> None:
        self.transport = transport
        super().connection_made(transport)

    def process_exited(self) -> None:
        if self.transport.get_returncode():
            with contextlib.suppress(ProcessLookupError, PermissionError):  # the process group is empty
                os.killpg(self.transport.get_pid(), signal.SIGKILL)
        asyncio.get_running_loop().call_later(_PIPES_S, self._close_pipes)  # `Process.wait` waits for them
        super().process_exited()

    def _close_pipes(self) -> None:
        for number in range(3):
            if (pipe := self.transport.get_pipe_transport(number)) is not None:
                pipe.close()


async def spawn(command: list[str], *, limit: int = 2**16, **options: Any) -> asyncio.subprocess.Process:
    """Start `command` in a session of its own. The options are those of `asyncio.create_subprocess_exec`."""
    loop = asyncio.get_running_loop()
    transport, protocol = await loop.subprocess_exec(
        lambda: _Supervised(limit, loop), *command, start_new_session=True, **options
    )
    return asyncio.subprocess.Process(transport, protocol, loop)
