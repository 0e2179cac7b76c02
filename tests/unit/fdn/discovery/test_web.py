import asyncio
import shutil
import ssl
import subprocess
from pathlib import Path

import pytest
from aiohttp import web

from fdn.discovery import http_client as web_module
from fdn.discovery.http_client import DiscoveryHttpClient, read_secret
from fdn.discovery.strategy import LookFailed
from tests.doubles.serving import serving


async def echo(request: web.BaseRequest) -> web.StreamResponse:
    if request.path == "/lines":
        response = web.StreamResponse()
        await response.prepare(request)
        for part in (b"one\ntw", b"o\n\nthree\n", b"rest without an end"):
            await response.write(part)
        return response
    if request.path == "/silence":
        response = web.StreamResponse()
        await response.prepare(request)
        await asyncio.sleep(60)
    if request.path == "/moved":
        raise web.HTTPFound("http://192.0.2.1/")
    said = f"{request.method} {request.path_qs} {(await request.read()).decode()}"
    return web.Response(text=said, status=404 if request.path == "/none" else 200)


def test_requests_return_status_and_body() -> None:
    async def main() -> None:
        async with serving(echo) as address:
            server = DiscoveryHttpClient(address)
            assert str(await server.request("/a", query={"b": "c d"})) == "200 GET /a?b=c+d"
            assert str(await server.request("/a", body=b"text")) == "200 POST /a text"
            assert str(await server.request("/none")) == "404 GET /none"
            assert (await server.request("/moved")).status == 302  # a secret goes nowhere else
            await server.close()
            assert (await server.request("/a")).status == 200
            await server.close()

    asyncio.run(main())


def test_lines_come_one_by_one(monkeypatch: pytest.MonkeyPatch) -> None:
    async def main() -> None:
        async with serving(echo) as address:
            server = DiscoveryHttpClient(address)
            async with server.stream("/lines", silence_s=5.0) as (answer, lines):
                assert answer.status == 200
                assert [line async for line in lines] == [b"one", b"two", b"three"]
            monkeypatch.setattr(web_module, "_LINE_BYTES_MAX", 10)
            async with server.stream("/lines", silence_s=5.0) as (_, lines):
                with pytest.raises(LookFailed, match="more than 10 bytes"):
                    [line async for line in lines]
            with pytest.raises(LookFailed, match="in time"):
                async with server.stream("/silence", silence_s=0.01) as (_, lines):
                    await anext(lines)
            await server.close()

    asyncio.run(main())


def test_too_much_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    async def main() -> None:
        monkeypatch.setattr(web_module, "_BYTES_MAX", 5)
        async with serving(echo) as address:
            server = DiscoveryHttpClient(address)
            with pytest.raises(LookFailed, match="more than 5 bytes"):
                await server.request("/a")
            await server.close()

    asyncio.run(main())


def test_certificates_that_are_none(tmp_path: Path) -> None:
    async def main() -> None:
        with pytest.raises(LookFailed, match="cannot be used"):
            await DiscoveryHttpClient("https://127.0.0.1:1", str(tmp_path / "none")).request("/")

    asyncio.run(main())


def test_a_secret_is_read_from_its_file(tmp_path: Path) -> None:
    (tmp_path / "token").write_text("abc\n")
    assert read_secret(str(tmp_path / "token")) == "abc"
    with pytest.raises(LookFailed, match="cannot be read"):
        read_secret(str(tmp_path / "none"))


@pytest.mark.skipif(not shutil.which("openssl"), reason="not installed: openssl")
def test_a_cluster_ca_without_key_identifiers_is_trusted_under_the_defaults_of_python_3_13(tmp_path, monkeypatch):
    (tmp_path / "config").write_text("[req]\ndistinguished_name=dn\n[dn]\n[leaf]\nsubjectAltName=IP:127.0.0.1\n")
    new = "req -config config -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN={0} -keyout {0}.key -out {0}"
    for command in (
        *(new.format(name) + " -x509 -addext basicConstraints=CA:TRUE" for name in ("ca", "stranger")),
        new.format("api"),
        "x509 -req -in api -CA ca -CAkey ca.key -set_serial 1 -extfile config -extensions leaf -out api.crt",
    ):
        subprocess.run(["openssl", *command.split()], cwd=tmp_path, check=True, capture_output=True, timeout=60)
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(tmp_path / "api.crt", tmp_path / "api.key")

    def strict(make=ssl.create_default_context, **options):
        context = make(**options)
        context.verify_flags |= ssl.VERIFY_X509_STRICT
        return context

    monkeypatch.setattr(ssl, "create_default_context", strict)

    async def ask(host, ca):
        async with serving(echo, tls=tls) as address:
            server = DiscoveryHttpClient(address.replace("127.0.0.1", host), str(tmp_path / ca))
            try:
                return (await server.request("/")).status
            finally:
                await server.close()

    assert asyncio.run(ask("127.0.0.1", "ca")) == 200
    with pytest.raises(LookFailed, match="certificate verify failed"):
        asyncio.run(ask("127.0.0.1", "stranger"))
    with pytest.raises(LookFailed, match="Hostname mismatch"):
        asyncio.run(ask("localhost", "ca"))
