"""Against real sockets and programs, on this machine."""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from pathlib import Path

import psutil
import pytest

from fdn.registry.instance import Health
from fdn.registry.probes import brief, connect_tcp, probe_http, run_script


@contextlib.asynccontextmanager
async def answering(answer: bytes) -> AsyncIterator[int]:
    """A port that answers whatever is asked with the same."""

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readline()
        writer.write(answer)
        writer.close()

    server = await asyncio.start_server(serve, "127.0.0.1", 0)
    async with server:
        yield server.sockets[0].getsockname()[1]


def test_tcp() -> None:
    async def main() -> None:
        async with answering(b"") as port:
            assert (await connect_tcp("127.0.0.1", port))[0] is Health.PASSING
        health, note = await connect_tcp("127.0.0.1", port)
        assert (health, note.startswith(f"127.0.0.1:{port}: ")) == (Health.CRITICAL, True)

    asyncio.run(main())


@pytest.mark.parametrize(
    ("answer", "health"),
    [
        (b"HTTP/1.1 200 OK\r\n\r\n", Health.PASSING),
        (b"HTTP/1.1 204 No Content\r\n\r\n", Health.PASSING),
        (b"HTTP/1.0 429 Too Many Requests\r\n\r\n", Health.WARNING),
        (b"HTTP/1.1 302 Found\r\nLocation: http://192.0.2.1/\r\n\r\n", Health.CRITICAL),
        (b"HTTP/1.1 503 Service Unavailable\r\n\r\n", Health.CRITICAL),
        (b"SSH-2.0-OpenSSH_9.2\r\n", Health.CRITICAL),
        (b"", Health.CRITICAL),
        (b"x" * 10_000, Health.CRITICAL),
    ],
)
def test_http(answer: bytes, health: Health) -> None:
    async def main() -> None:
        async with answering(answer) as port:
            assert (await probe_http(f"http://127.0.0.1:{port}/health?deep=1"))[0] is health

    asyncio.run(main())


def test_http_where_nobody_listens() -> None:
    async def main() -> None:
        async with answering(b"") as port:
            pass
        assert (await probe_http(f"http://127.0.0.1:{port}/"))[0] is Health.CRITICAL

    asyncio.run(main())


@pytest.mark.parametrize(
    ("command", "result"),
    [
        ("true", (Health.PASSING, "exit status 0")),
        ("sh -c 'echo; echo disk 91 % full; exit 1'", (Health.WARNING, "disk 91 % full")),
        ("sh -c 'echo; sleep 0.05; echo full; exit 1'", (Health.WARNING, "full")),  # in two pieces
        ("sh -c 'echo gone >&2; exit 2'", (Health.CRITICAL, "gone")),
        ("sh -c 'yes | head -c 3000000'", (Health.PASSING, "y")),  # more than a pipe holds
    ],
)
def test_scripts(command: str, result: tuple[Health, str]) -> None:
    assert asyncio.run(run_script(command)) == result


def test_a_script_that_is_not_there() -> None:
    assert asyncio.run(run_script("/nowhere/at-all"))[0] is Health.CRITICAL


@pytest.mark.parametrize("last_command", ["wait", "exit"])
def test_a_script_that_takes_too_long_leaves_no_child_and_no_pipe(tmp_path: Path, last_command: str) -> None:
    pid_file = tmp_path / "pids"

    def has_reached_last_command() -> bool:
        pids = pid_file.read_text().split() if pid_file.exists() else []
        return len(pids) == 2 and (last_command == "wait" or not psutil.pid_exists(int(pids[0])))

    async def main() -> None:
        descriptors = psutil.Process().num_fds()
        looking = asyncio.create_task(run_script(f"sh -c 'sleep 1000 & echo $$ $! > {pid_file}; {last_command}'"))
        async with asyncio.timeout(30):
            while not has_reached_last_command():  # noqa: ASYNC110
                await asyncio.sleep(0.01)
        looking.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await looking
        assert psutil.Process().num_fds() <= descriptors

    asyncio.run(main())
    with contextlib.suppress(psutil.NoSuchProcess):
        child = psutil.Process(int(pid_file.read_text().split()[1]))
        _, alive = psutil.wait_procs([child], timeout=10)
        assert not alive or child.status() == psutil.STATUS_ZOMBIE  # nobody here may look after orphans


def test_notes_are_short_and_printable() -> None:
    assert brief("\n  one\ntwo") == "one"
    assert brief("a\x1b[31mb") == "a?[31mb"
    assert len(brief("x" * 1000)) == 160
