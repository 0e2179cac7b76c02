"""Programs that others have written, as real processes: Traefik and vmagent find services, kmock is asked for them."""

import asyncio
import contextlib
import json
import os
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager
from pathlib import Path
from typing import Any

import aiohttp
import pytest

from fdn.hosting.processes.launcher import launch
from fdn.hosting.processes.ports import free_port
from tools.testing import components

__all__ = ("kmock", "prometheus", "traefik", "until", "vmagent")

ROOT = Path(__file__).parents[2]
_KMOCK = """
import asyncio, kmock

async def main():
    async with kmock.KubernetesEmulator() as api, kmock.Server(api) as server:
        api.resources["discovery.k8s.io/v1/endpointslices"] = {"kind": "EndpointSlice", "namespaced": True}
        print(server.url, flush=True)
        await asyncio.Event().wait()

asyncio.run(main())
"""


async def until(ask: Callable[[], Any], wanted: Callable[[Any], bool]) -> Any:
    """Ask again and again until the answer is as wanted; the test's own time-out ends it."""
    while True:
        with contextlib.suppress(aiohttp.ClientError, ValueError):
            answer = await ask()
            if wanted(answer):
                return answer
        await asyncio.sleep(0.05)


def vmagent(folder: Path, **discovery: Any) -> AbstractAsyncContextManager[Callable[[], Any]]:
    """vmagent with this way of finding targets; yields what lists them, with their labels.

    Args:
        folder: For its files.
        **discovery: As in its file, such as `http_sd_configs=[{"url": ...}]`.
    """
    flags = [
        "-promscrape.config={config}",
        "-remoteWrite.url=http://127.0.0.1:1/",
        "-remoteWrite.tmpDataPath={folder}/data",
        "-httpListenAddr=127.0.0.1:{port}",
        "-promscrape.consulSDCheckInterval=1s",
        "-promscrape.httpSDCheckInterval=1s",
        "-promscrape.kubernetesSDCheckInterval=1s",
    ]
    return _scraping("vmagent", flags, folder, discovery)


def prometheus(folder: Path, **discovery: Any) -> AbstractAsyncContextManager[Callable[[], Any]]:
    """The same with Prometheus itself; Debian's asks neither Consul nor Kubernetes."""
    flags = [
        "--config.file={config}",
        "--storage.tsdb.path={folder}/data",
        "--web.listen-address=127.0.0.1:{port}",
    ]
    return _scraping("prometheus", flags, folder, discovery)


@contextlib.asynccontextmanager
async def _scraping(
    name: str, flags: Sequence[str], folder: Path, discovery: Mapping[str, Any]
) -> AsyncIterator[Callable[[], Any]]:
    missing = components.missing_program(name, ROOT)
    if missing:
        pytest.skip(missing)
    port = free_port()
    config = folder / f"{name}.yml"  # JSON is YAML, too
    config.write_text(json.dumps({"scrape_configs": [{"job_name": "fdn", "scrape_interval": "1h", **discovery}]}))
    arguments = [flag.format(config=config, folder=folder, port=port) for flag in flags]
    with launch([components.program(name, ROOT), *arguments], log=folder / f"{name}.log"):
        async with aiohttp.ClientSession() as session:

            async def targets() -> dict[str, dict[str, str]]:
                async with session.get(f"http://127.0.0.1:{port}/api/v1/targets") as answer:
                    active = (await answer.json())["data"]["activeTargets"]
                return {target["discoveredLabels"]["__address__"]: target["discoveredLabels"] for target in active}

            yield targets


@contextlib.asynccontextmanager
async def traefik(folder: Path, catalog: str) -> AsyncIterator[Callable[[str], Any]]:
    """Traefik that takes its services from a Consul catalog at `catalog`; yields what asks it for a host's page."""
    missing = components.missing_program("traefik", ROOT)
    if missing:
        pytest.skip(missing)
    port = free_port()
    command = [
        components.program("traefik", ROOT),
        f"--entrypoints.web.address=127.0.0.1:{port}",
        f"--providers.consulcatalog.endpoint.address={catalog.removeprefix('http://')}",
        "--providers.consulcatalog.watch=true",
        "--providers.consulcatalog.refreshinterval=1s",
        "--providers.providersthrottleduration=100ms",
        "--global.checknewversion=false",
        "--global.sendanonymoususage=false",
        "--log.level=DEBUG",
    ]
    with launch(command, log=folder / "traefik.log"):
        async with aiohttp.ClientSession() as session:

            async def page(host: str) -> str:
                async with session.get(f"http://127.0.0.1:{port}/", headers={"Host": host}) as answer:
                    return f"{answer.status} {await answer.text()}"

            yield page


@contextlib.asynccontextmanager
async def kmock(folder: Path) -> AsyncIterator[str]:
    """A server by somebody else that behaves as Kubernetes does, with EndpointSlices; yields its address."""
    missing = components.missing_library("kmock", ROOT)
    if missing:
        pytest.skip(missing)
    log = folder / "kmock.log"
    environment = os.environ | {"PYTHONPATH": str(ROOT / components.KMOCK)}
    with launch([ROOT / ".venv/bin/python", "-c", _KMOCK], log=log, env=environment):
        while not log.read_text().startswith("http"):
            assert "Error" not in log.read_text(), log.read_text()
            await asyncio.sleep(0.05)
        yield log.read_text().split()[0]
