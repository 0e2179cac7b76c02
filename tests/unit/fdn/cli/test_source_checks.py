"""What `fdn doctor` says of sources. libcluster 54: nobody knew which permission was missing."""

import asyncio
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from fdn.cli.options import Invocation
from fdn.services.doctor.commands.machine_checks import Verdict
from fdn.services.doctor.commands.source_checks import examine_sources
from tests.doubles.kubernetes import KubernetesApi
from tests.doubles.serving import serving


@pytest.fixture
def forbidding() -> Iterator[str]:
    """An API server that lets nobody list, in a thread of its own."""
    loop = asyncio.new_event_loop()
    ready, over = threading.Event(), asyncio.Event()
    addresses: list[str] = []

    async def serve() -> None:
        api = KubernetesApi()
        api.forbidden = {"list"}
        async with serving(api.handle) as address:
            addresses.append(address)
            ready.set()
            await over.wait()

    thread = threading.Thread(target=lambda: loop.run_until_complete(serve()))
    thread.start()
    ready.wait()
    yield addresses[0]
    loop.call_soon_threadsafe(over.set)
    thread.join()
    loop.close()


def test_each_source_is_queried_and_missing_prerequisites_are_named(forbidding: str) -> None:
    Path("nodes").write_text("n1:7400\n")
    source = f"k8s://shop?selector=app=fdn&api={forbidding}"
    Path("fdn.toml").write_text(f'[discovery]\nsources = ["file://nodes", "{source}"]\n')
    well, bad = examine_sources(Invocation())
    assert (well.verdict, well.detail) == (Verdict.OK, "names 1 nodes")
    assert bad.verdict is Verdict.FAIL
    assert 'resources: ["endpointslices"], verbs: ["list", "watch"]' in bad.detail


def test_without_sources_nothing_is_queried() -> None:
    assert examine_sources(Invocation()) == []


def test_topologies_that_are_refused_are_a_failure() -> None:
    Path("fdn.toml").write_text('[discovery]\nlibcluster_topologies = "missing.exs"\n')
    (check,) = examine_sources(Invocation())
    assert check.verdict is Verdict.FAIL
    assert check.hint
