"""The same tests run against the emulator and against a real API server with RBAC, so they cannot drift apart.

`kubectl proxy & FDN_TEST_KUBERNETES=http://127.0.0.1:8001 python -m pytest FILE` runs the first test against your own
server instead. It makes EndpointSlices in the namespace `default`, and deletes them.
"""

import asyncio
import contextlib
import os
import re
import shutil
import uuid
from pathlib import Path

import pytest

from fdn.cli.root import run as run_command
from fdn.discovery import kubernetes
from fdn.discovery.strategy import LookFailed
from fdn.values.discovery_sources import parse_source
from tests.doubles.kubernetes import KubernetesApi, slice_of
from tests.doubles.serving import serving
from tests.integration.discovery.servers import Api, real_kubernetes
from tests.integration.node.test_life import run
from tests.integration.outsiders import kmock, until, vmagent
from tests.unit.fdn.discovery.around import AROUND

LIVE = os.environ.get("FDN_TEST_KUBERNETES", "").rstrip("/")
RBAC = "/apis/rbac.authorization.k8s.io/v1"


class Namespace:
    """One test's view of a namespace. `emulator` is None for a server that is not this project's."""

    def __init__(self, api, folder, emulator=None, name="default"):
        self.api, self._folder, self._emulator, self._name = api, folder, emulator, name
        self._slices = f"/apis/discovery.k8s.io/v1/namespaces/{name}/endpointslices"
        self.held = contextlib.AsyncExitStack()

    async def send(self, *request):
        return await asyncio.to_thread(self.api.send, *request)

    async def create(self, name, *addresses, tier="web"):
        it = slice_of(*addresses, app="fdn-test") | {"apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice"}
        it["metadata"] |= {"name": f"fdn-test-{name}", "namespace": self._name}
        it["metadata"]["labels"]["tier"] = tier
        await self.send("POST", self._slices, it)
        self.held.push_async_callback(self.delete, name)

    async def delete(self, name):
        with contextlib.suppress(AssertionError):  # the test has deleted it
            await self.send("DELETE", f"{self._slices}/fdn-test-{name}")

    async def grant(self, *verbs):
        """Make a service account that may do exactly this to slices and pods."""
        account = f"fdn-test-{uuid.uuid4()}"
        if self._emulator is not None:
            self._emulator.tokens, self._emulator.forbidden = {account}, {"list", "watch"} - {*verbs}
            (self._folder / "token").write_text(account)
        elif self.api.ca:
            accounts, named = f"/api/v1/namespaces/{self._name}/serviceaccounts", {"metadata": {"name": account}}
            rule = {"apiGroups": ["", "discovery.k8s.io"], "resources": ["endpointslices", "pods"], "verbs": verbs}
            role = {"roleRef": {"kind": "Role", "name": account, "apiGroup": "rbac.authorization.k8s.io"}}
            subject = {"kind": "ServiceAccount", "name": account, "namespace": self._name}
            await self.send("POST", accounts, named)
            await self.send("POST", f"{RBAC}/namespaces/{self._name}/roles", named | {"rules": [rule]})
            binding = named | role | {"subjects": [subject]}
            await self.send("POST", f"{RBAC}/namespaces/{self._name}/rolebindings", binding)
            granted = await self.send("POST", f"{accounts}/{account}/token", {"spec": {}})
            (self._folder / "token").write_text(granted["status"]["token"])
            shutil.copy(self.api.ca, self._folder / "ca.crt")
            review = {"namespace": self._name, "verb": verbs[0], "resource": "pods"}
            user = f"system:serviceaccount:{self._name}:{account}"
            await until(
                lambda: self.send(
                    "POST",
                    "/apis/authorization.k8s.io/v1/subjectaccessreviews",
                    {"spec": {"user": user, "resourceAttributes": review}},
                ),
                lambda answer: answer["status"]["allowed"],
            )

    def strategy(self, selector):
        source = f"k8s://{self._name}?selector={selector}&api={self.api.url}&account={self._folder}"
        made = kubernetes.Kubernetes(parse_source(source), AROUND)
        self.held.push_async_callback(made.close)
        return made


@pytest.fixture(scope="module")
def real(tmp_path_factory):
    with contextlib.nullcontext(Api(LIVE, {})) if LIVE else real_kubernetes(tmp_path_factory.mktemp("k8s")) as api:
        yield api


@pytest.fixture
def against(request, tmp_path, monkeypatch):
    """Return a function that runs an async test with a `Namespace` of the server that the parameter names."""
    api = request.getfixturevalue("real") if request.param == "real" else None
    monkeypatch.setattr(kubernetes, "_POLL_S", 0.1)

    def run_test(test, needs_rbac=False, name="default"):
        if needs_rbac and api and LIVE:
            pytest.skip("this test changes RBAC, so it does not run against FDN_TEST_KUBERNETES")

        async def main():
            emulator = KubernetesApi(namespace=name) if request.param == "emulator" else None
            server = serving(emulator.handle) if emulator else contextlib.nullcontext() if api else kmock(tmp_path)
            async with server as url:
                namespace = Namespace(api or Api(url, {}), tmp_path, emulator, name)
                async with namespace.held:
                    await test(namespace)

        run(main)

    return run_test


async def sees(strategy, *numbers):
    wanted = {f"tcp://10.0.0.{number}:7400" for number in numbers}
    while (found := await strategy.lookup()).nodes.keys() != wanted:
        pass
    return found


@pytest.mark.long(keep_one_in=3)
@pytest.mark.parametrize("against", ["emulator", "kmock", "real"], indirect=True)
def test_slices_that_come_and_go_are_seen(against, request):
    async def main(namespace):
        await namespace.grant("list", "watch")
        strategy = namespace.strategy("app=fdn-test,tier=web")
        await namespace.create("a", "10.0.0.1", "10.0.0.2")
        if request.node.callspec.id != "kmock":  # which knows no selectors
            await namespace.create("other", "10.0.0.9", tier="db")
        await sees(strategy, 1, 2)
        await namespace.create("b", "10.0.0.3")
        await sees(strategy, 1, 2, 3)
        await namespace.delete("a")
        await sees(strategy, 3)

    against(main)


@pytest.mark.long
@pytest.mark.parametrize("against", ["emulator", "real"], indirect=True)
def test_a_missing_right_a_wrong_token_and_a_selector_without_a_match_are_named(against, tmp_path):
    async def main(namespace):
        await namespace.grant("get")
        with pytest.raises(LookFailed, match="may not list endpointslices"):
            await namespace.strategy("app=fdn-test").lookup()
        await namespace.grant("list")
        assert 'the selector "app=fdn-tset"' in (await namespace.strategy("app=fdn-tset").lookup()).notes[0]
        strategy = namespace.strategy("app=fdn-test")
        await sees(strategy)
        await namespace.create("a", "10.0.0.1")
        assert "may not watch" in (await sees(strategy, 1)).notes[0]
        (tmp_path / "token").write_text("expired")
        with pytest.raises(LookFailed, match="401"):
            await namespace.strategy("app=fdn-test").lookup()

    against(main, needs_rbac=True)


@pytest.mark.parametrize("against", ["real"], indirect=True)
def test_the_manifest_becomes_restricted_pods_that_discovery_finds(against, capsys):
    shape = "--workers 2 --autoscale orders --memory 1Gi --cpu 2 --metrics --dashboard"
    assert run_command(["deploy", "k8s", "shop.app:app", "--image", "shop:1.0", *shape.split()]) == 0
    documents = capsys.readouterr().out.split("\n---\n")

    async def main(namespace):
        labels = {f"pod-security.kubernetes.io/{mode}": "restricted" for mode in ("enforce", "warn")}
        await namespace.send("POST", "/api/v1/namespaces", {"metadata": {"name": "shop", "labels": labels}})
        for document in documents:
            version, kind = re.search(r"apiVersion: (\S+)\nkind: (\S+)", document).groups()
            path = f"/api{'s' * ('/' in version)}/{version}/namespaces/shop/{kind.lower()}s?fieldValidation=Strict"
            await namespace.send("POST", path, document, "application/yaml")
        pods = "/api/v1/namespaces/shop/pods"
        await until(lambda: namespace.send("GET", pods), lambda listed: len(listed["items"]) == 4)  # no autoscaler runs
        await namespace.grant("list", "watch")
        strategies = namespace.strategy("app=shop"), namespace.strategy("app=shop&of=pods")
        assert "no pod with an address" in (await strategies[1].lookup()).notes[0]
        for number in range(3):  # as a kubelet would
            status = {"status": {"phase": "Running", "podIP": f"10.0.0.{number + 1}"}}
            await namespace.send("PATCH", f"{pods}/shop-{number}/status", status, "application/merge-patch+json")
        for strategy in strategies:
            await sees(strategy, 1, 2, 3)

    against(main, needs_rbac=True, name="shop")


@pytest.mark.long
def test_vmagent_finds_pods_in_our_double(tmp_path: Path) -> None:
    async def main() -> None:
        api = KubernetesApi()
        await api.put("fdn-a", slice_of("10.0.0.1", port=7400))
        async with serving(api.handle) as address:
            looks = {"role": "endpointslice", "api_server": address, "namespaces": {"names": ["shop"]}}
            async with vmagent(tmp_path, kubernetes_sd_configs=[looks]) as targets:
                await until(targets, lambda found: "10.0.0.1:7400" in found)
                await api.put("fdn-b", slice_of("10.0.0.2", port=7400))
                await until(targets, lambda found: "10.0.0.2:7400" in found)
                await api.delete("fdn-a")
                await until(targets, lambda found: found and "10.0.0.1:7400" not in found)

    run(main)
