import asyncio
import contextlib

import pytest

from fdn.transports.endpoint import Endpoint
from tests.unit.fdn.services.http.test_service import instance, run, world


def test_a_connection_that_sends_no_request_is_closed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("fdn.services.http.listener._FIRST_REQUEST_TIMEOUT_S", 0.01)

    async def main() -> None:
        async with world(instance()) as here:
            assert (await here.get("/livez"))[0] == 200
            where = Endpoint.parse(here.service.address.replace("http:", "tcp:"))
            reader, writer = await asyncio.open_connection(where.host, where.port)
            writer.write(b"GET /livez HTTP/1.1\r\nHost: localhost\r\n")  # and never the end of it
            assert await reader.read() == b""
            writer.close()
            assert (await here.get("/livez"))[0] == 200

    run(main)


def test_the_number_of_connections_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("fdn.services.http.listener._CONNECTIONS_MAX", 2)

    async def main() -> None:
        async with world(instance()) as here:
            where = Endpoint.parse(here.service.address.replace("http:", "tcp:"))
            streams = [await asyncio.open_connection(where.host, where.port) for _ in range(3)]
            with contextlib.suppress(ConnectionResetError):
                assert await streams[2][0].read() == b""
            streams[0][1].write(b"GET /livez HTTP/1.1\r\nHost: localhost\r\n\r\n")
            assert b"200" in await streams[0][0].readline()
            for _, writer in streams:
                writer.close()

    run(main)
