"""Against a double that is written from the documentation; never run against a real API server."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest

from fdn.discovery import kubernetes as kubernetes_module
from fdn.discovery.kubernetes import Kubernetes
from fdn.discovery.strategy import LookFailed, LookupResult
from fdn.values.discovery_sources import parse_source
from tests.doubles.kubernetes import KubernetesApi, pod, slice_of
from tests.doubles.serving import serving
from tests.unit.fdn.discovery.around import AROUND


@pytest.fixture(autouse=True)
def _hasty(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(kubernetes_module, "_REWATCH_DELAY_S", 0.001)
    monkeypatch.setattr(kubernetes_module, "_POLL_S", 0.001)


@contextlib.asynccontextmanager
async def watching(api: KubernetesApi, options: str = "") -> AsyncIterator[Kubernetes]:
    async with serving(api.handle) as address:
        strategy = Kubernetes(parse_source(f"k8s://shop?selector=app=fdn&api={address}{options}"), AROUND)
        try:
            yield strategy
        finally:
            await strategy.close()


def run(main: Callable[[], Awaitable[Any]]) -> None:
    async def bounded() -> None:
        async with asyncio.timeout(30):
            await main()

    asyncio.run(bounded())


async def until_asked(api: KubernetesApi, verb: str, times: int) -> None:
    while [each for each, _ in api.asked].count(verb) < times:  # noqa: ASYNC110 - bounded by `run`
        await asyncio.sleep(0.001)


def hosts(found: LookupResult) -> list[str]:
    return [node.removeprefix("tcp://").removesuffix(":7400") for node in found.nodes]


def test_slices_are_listed_then_watched() -> None:
    async def main() -> None:
        api = KubernetesApi()
        await api.put("fdn-a", slice_of("10.0.0.1", "10.0.0.2"))
        await api.put("web", slice_of("10.0.0.9", app="web"))
        async with watching(api) as strategy:
            found = await strategy.lookup()
            assert found.nodes == {
                "tcp://10.0.0.1:7400": "pod fdn-1 in slice fdn-a",
                "tcp://10.0.0.2:7400": "pod fdn-2 in slice fdn-a",
            }
            await api.put("fdn-b", slice_of("10.0.0.3"))
            assert hosts(await strategy.lookup()) == ["10.0.0.1", "10.0.0.2", "10.0.0.3"]
            await api.end_watches()
            await api.delete("fdn-a")
            assert hosts(await strategy.lookup()) == ["10.0.0.3"]
            assert [verb for verb, _ in api.asked].count("list") == 1

    run(main)


def test_many_come_in_pages(monkeypatch: pytest.MonkeyPatch) -> None:
    async def main() -> None:
        monkeypatch.setattr(kubernetes_module, "_PAGE", "2")
        api = KubernetesApi()
        for number in range(1, 6):
            await api.put(f"fdn-{number}", slice_of(f"10.0.0.{number}"))
        async with watching(api) as strategy:
            assert hosts(await strategy.lookup()) == [f"10.0.0.{number}" for number in range(1, 6)]

    run(main)


@pytest.mark.parametrize("extra", [0, 1], ids=["by status", "in the stream"])
def test_a_past_that_is_forgotten_takes_a_new_list(extra: int) -> None:
    async def main() -> None:
        api = KubernetesApi()
        for _ in range(2 + extra):
            await api.put("fdn", slice_of("10.0.0.1"))
        async with watching(api) as strategy:
            await strategy.lookup()
            looking = asyncio.create_task(strategy.lookup())
            await until_asked(api, "watch", 1)
            await api.forget()
            await until_asked(api, "list", 2)
            await api.put("fdn", slice_of("10.0.0.2"))
            assert hosts(await looking) == ["10.0.0.2"]

    run(main)


def test_a_forbidden_request_is_named_and_is_not_an_empty_cluster() -> None:
    # libcluster: 403 gave an empty list, and disconnected everybody. Issue 54: which permission?
    async def main() -> None:
        api = KubernetesApi()
        api.forbidden = {"list"}
        async with watching(api) as strategy:
            with pytest.raises(LookFailed) as caught:
                await strategy.lookup()
            assert 'may not list endpointslices in namespace "shop"' in str(caught.value)
            assert 'apiGroups: ["discovery.k8s.io"], resources: ["endpointslices"], verbs: ["list", "watch"]' in str(
                caught.value
            )

    run(main)


def test_without_permission_to_watch_the_source_polls() -> None:
    async def main() -> None:
        api = KubernetesApi()
        api.forbidden = {"watch"}
        await api.put("fdn", slice_of("10.0.0.1"))
        async with watching(api) as strategy:
            assert hosts(await strategy.lookup()) == ["10.0.0.1"]
            found = await strategy.lookup()
            assert "may not watch" in found.notes[0]
            await api.put("fdn", slice_of("10.0.0.2"))
            assert hosts(await strategy.lookup()) == ["10.0.0.2"]

    run(main)


def test_a_token_that_is_replaced_is_read_anew(tmp_path: Path) -> None:
    async def main() -> None:
        api = KubernetesApi()
        api.tokens = {"first"}
        await api.put("fdn", slice_of("10.0.0.1"))
        (tmp_path / "token").write_text("first\n")
        async with watching(api, f"&account={tmp_path}") as strategy:
            await strategy.lookup()
            api.tokens = {"second"}
            await api.end_watches()
            with pytest.raises(LookFailed, match="401"):
                await strategy.lookup()
            (tmp_path / "token").write_text("second\n")
            assert hosts(await strategy.lookup()) == ["10.0.0.1"]

    run(main)


def test_pods_that_end_are_left_alone_and_ports_have_names() -> None:
    # libcluster 202.
    async def main() -> None:
        api = KubernetesApi()
        await api.put("fdn", slice_of("10.0.0.1", port=7500, terminating="10.0.0.2"))
        async with watching(api) as strategy:
            found = await strategy.lookup()
            assert [*found.nodes] == ["tcp://10.0.0.1:7500"]
            assert found.notes == ("pod fdn-2 in slice fdn is ending",)
        async with watching(api, "&port=7600") as strategy:
            assert [*(await strategy.lookup()).nodes] == ["tcp://10.0.0.1:7600"]

    run(main)


def test_pods_by_label() -> None:
    async def main() -> None:
        api = KubernetesApi("pods")
        await api.put("a", pod("10.0.0.1"))
        await api.put("b", pod("10.0.0.2", deleted=True))
        await api.put("c", pod("10.0.0.3", phase="Succeeded"))
        await api.put("d", pod("", phase="Pending"))
        async with watching(api, "&of=pods") as strategy:
            found = await strategy.lookup()
            assert found == LookupResult({"tcp://10.0.0.1:7400": "pod a"}, ("pod b is ending",))

    run(main)


def test_a_server_that_is_away_or_odd_is_an_error(tmp_path: Path) -> None:
    async def main() -> None:
        source = "k8s://shop?selector=app=fdn&api=http://127.0.0.1:1"
        with pytest.raises(LookFailed, match=r"http://127.0.0.1:1"):
            await Kubernetes(parse_source(source), AROUND).lookup()
        with pytest.raises(LookFailed, match=r"the token .*namespace cannot be read"):
            await Kubernetes(parse_source(f"k8s://?selector=app=fdn&account={tmp_path}"), AROUND).lookup()

    run(main)
