"""Health probes: a TCP connection, an HTTP request or a script. Each returns a health and a short reason.

The caller sets the timeout. Cancelling a script also kills the processes that it started.
"""

import asyncio
import contextlib
import os
import signal
import ssl
from typing import Any, Final

from fdn.registry.instance import Health
from fdn.scopes.background import as_future
from fdn.transports.resolver import addresses_of
from fdn.values.redaction import redacted

__all__ = ("NOTE_CHARACTERS_MAX", "Result", "brief", "connect_tcp", "probe_http", "run_script")

Result = tuple[Health, str]
NOTE_CHARACTERS_MAX: Final = 160
_OUTPUT_BYTES_MAX: Final = 4096  # further output of a script is read and discarded
_STATUS_BYTES_MAX: Final = 4096


def brief(text: str) -> str:
    """Return the first non-blank line of a text, redacted, printable and cut to fit a note in the node's record."""
    first = next((line.strip() for line in redacted(text).splitlines() if line.strip()), "")
    printable = "".join(character if character.isprintable() else "?" for character in first)
    return printable if len(printable) <= NOTE_CHARACTERS_MAX else printable[: NOTE_CHARACTERS_MAX - 3] + "..."


async def _open(host: str, port: int, secure: bool = False) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    """Connect to the first address of `host` that accepts."""

    async def connect(address: str) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        return await asyncio.open_connection(
            address, port, ssl=secure or None, server_hostname=host if secure else None, limit=_STATUS_BYTES_MAX
        )

    *first, last = await addresses_of(host)
    for address in first:
        try:
            return await connect(address)
        except ssl.SSLError:
            raise
        except OSError:
            continue
    return await connect(last)


async def connect_tcp(host: str, port: int) -> Result:
    """Check that the endpoint accepts a TCP connection."""
    try:
        _, writer = await _open(host, port)
    except OSError as error:
        return Health.CRITICAL, brief(f"{host}:{port}: {error.strerror or error}")
    writer.transport.abort()
    return Health.PASSING, f"{host}:{port} accepts connections"


async def probe_http(url: str) -> Result:
    """Send a GET: a 2xx status passes, 429 warns, and all else is critical. Redirects are not followed."""
    from urllib.parse import urlsplit

    address = urlsplit(url)
    host, secure = address.hostname or "", address.scheme == "https"
    port = address.port or (443 if secure else 80)
    path = (address.path or "/") + (f"?{address.query}" if address.query else "")
    try:
        reader, writer = await _open(host, port, secure)
    except OSError as error:  # includes certificate errors
        return Health.CRITICAL, brief(f"{host}:{port}: {error.strerror or error}")
    try:
        request = f"GET {path} HTTP/1.1\r\nHost: {address.netloc}\r\nUser-Agent: fdn\r\nConnection: close\r\n\r\n"
        writer.write(request.encode("ascii", "replace"))
        status = (await reader.readline()).decode("ascii", "replace").strip()
    except (OSError, ValueError) as error:
        return Health.CRITICAL, brief(f"GET {url}: {error}")
    finally:
        writer.transport.abort()
    version, _, status_text = status.partition(" ")
    if not version.startswith("HTTP/") or not status_text[:3].isdigit():
        return Health.CRITICAL, brief(f"GET {url}: the answer is not HTTP: {status!r}")
    health = (
        Health.PASSING if status_text[0] == "2" else Health.WARNING if status_text[:3] == "429" else Health.CRITICAL
    )
    return health, brief(f"GET {url}: {status_text}")


class _Script(asyncio.SubprocessProtocol):
    """A running script. It has ended when its process has exited and its pipe is closed."""

    transport: asyncio.SubprocessTransport

    def __init__(self) -> None:
        self.output = b""
        self.ended = asyncio.Event()

    def connection_made(self, transport: Any) -> None:
        self.transport = transport

    def pipe_data_received(self, fd: int, data: bytes) -> None:
        self.output += data[: _OUTPUT_BYTES_MAX - len(self.output)]

    def connection_lost(self, exc: Exception | None) -> None:
        self.transport.close()
        self.ended.set()

    async def kill(self) -> None:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self.transport.get_pid(), signal.SIGKILL)
        if (pipe := self.transport.get_pipe_transport(1)) is not None:
            pipe.close()  # a child in a session of its own may still hold the other end
        await self.ended.wait()


async def run_script(command: str) -> Result:
    """Run a program: exit status 0 passes, 1 warns, and all else is critical. Its first line becomes the note."""
    import shlex

    script = _Script()
    starting = as_future(
        asyncio.get_running_loop().subprocess_exec(
            lambda: script,
            *shlex.split(command),
            stdin=asyncio.subprocess.DEVNULL,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.STDOUT,
            start_new_session=True,  # so that its children can be killed with it
        )
    )
    try:
        await asyncio.shield(starting)
        await script.ended.wait()
    except OSError as error:
        return Health.CRITICAL, brief(f"{command}: {error.strerror or error}")
    except asyncio.CancelledError:
        with contextlib.suppress(OSError):
            await starting  # the script may be running before asyncio has connected its pipe
            await script.kill()
        raise
    status = script.transport.get_returncode()
    health = Health.PASSING if status == 0 else Health.WARNING if status == 1 else Health.CRITICAL
    return health, brief(script.output.decode(errors="replace")) or f"exit status {status}"
