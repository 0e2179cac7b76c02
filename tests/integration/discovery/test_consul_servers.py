"""Each test runs against the emulator and against a real Consul agent, both with ACLs, so they cannot drift apart.

`FDN_TEST_CONSUL=http://127.0.0.1:8500` runs the tests that need no ACLs against your own agent instead. They register
services and keys whose names begin with `fdn-test`, and remove them.
"""

import asyncio
import contextlib
import os
import uuid

import pytest

from fdn.cli.root import run as run_command
from fdn.discovery import consul_agent
from fdn.discovery.strategies import make_strategy
from fdn.discovery.strategy import DiscoveryContext, LookFailed
from fdn.values.discovery_sources import parse_source
from tests.doubles.consul import ConsulAgent
from tests.doubles.serving import serving
from tests.integration.discovery.servers import ADMIN, Api, real_consul
from tests.integration.node.test_life import run
from tests.unit.fdn.discovery.around import AROUND

LIVE = os.environ.get("FDN_TEST_CONSUL", "").rstrip("/")
READ, KEEP = ("service:read", "node:read"), ("key:write", "session:write")


class Consul:
    """One test's view of an agent."""

    def __init__(self, api, emulator, folder):
        self._api, self._emulator, self._token_file = api, emulator, folder / "token"
        self._token, self._policy = str(uuid.uuid4()), None
        self.held = contextlib.AsyncExitStack()

    async def send(self, path, body=None):
        return await asyncio.to_thread(self._api.send, "PUT", f"/v1/{path}", body)

    async def register(self, number):
        service = {"Name": "fdn-test", "ID": f"fdn-test-{number}", "Address": f"10.0.0.{number}", "Port": 7400}
        await self.send("agent/service/register", service)
        self.held.push_async_callback(self.deregister, number)

    async def deregister(self, number):
        with contextlib.suppress(AssertionError):  # the test has removed it
            await self.send(f"agent/service/deregister/fdn-test-{number}")

    async def grant(self, *rights):
        """Give the test's token exactly these rights."""
        self._token_file.write_text(self._token)
        if self._emulator is not None:
            self._emulator.rights[self._token] = set(rights)
        elif not LIVE:
            rules = "\n".join('{}_prefix "" {{ policy = "{}" }}'.format(*right.split(":")) for right in rights)
            if self._policy is None:
                self._policy = (await self.send("acl/policy", {"Name": self._token, "Rules": rules}))["ID"]
                await self.send("acl/token", {"SecretID": self._token, "Policies": [{"ID": self._policy}]})
            else:
                await self.send(f"acl/policy/{self._policy}", {"Name": self._token, "Rules": rules})

    def source(self, *options):
        options += (f"token_file={self._token_file}",) * (self._token_file.exists() and not self.is_live)
        return f"consul://{self._api.url.removeprefix('http://')}/fdn-test?{'&'.join(options)}".rstrip("?")

    @property
    def is_live(self):
        return bool(LIVE) and self._emulator is None

    def strategy(self, *options, endpoint=""):
        made = make_strategy(parse_source(self.source(*options)), DiscoveryContext("fdn", endpoint, AROUND.rng))
        self.held.push_async_callback(made.close)
        return made


@pytest.fixture(scope="module")
def real(tmp_path_factory):
    with contextlib.nullcontext(Api(LIVE, {})) if LIVE else real_consul(tmp_path_factory.mktemp("consul")) as api:
        yield api


@pytest.fixture(params=["emulator", "real"])
def against(request, tmp_path, monkeypatch):
    """Return a decorator that runs an async function with a `Consul`."""
    api = request.getfixturevalue("real") if request.param == "real" else None
    monkeypatch.setattr(consul_agent, "_SHORT_WAIT_S", 1)

    def decorate(test, needs_acls=False):
        if needs_acls and api and LIVE:
            pytest.skip("this test changes ACLs, so it does not run against FDN_TEST_CONSUL")

        async def main():
            emulator = ConsulAgent()
            emulator.rights = {ADMIN: {"service:write"}}
            async with serving(emulator.handle) as url:
                consul = Consul(api or Api(url, {"X-Consul-Token": ADMIN}), None if api else emulator, tmp_path)
                async with consul.held:
                    await test(consul)

        run(main)

    return decorate


async def sees(strategy, *numbers):
    wanted = {f"tcp://10.0.0.{number}:7400" for number in numbers}
    while (await strategy.lookup()).nodes.keys() != wanted:  # an agent passes a registration on to the catalog later
        pass


def test_instances_that_come_and_go_are_seen(against):
    async def main(consul):
        await consul.grant(*READ)
        strategy = consul.strategy()
        await consul.register(1)
        await sees(strategy, 1)
        await consul.register(2)
        await sees(strategy, 1, 2)
        await consul.deregister(1)
        await sees(strategy, 2)

    against(main)


def test_nodes_that_hold_sessions_are_seen(against):
    async def main(consul):
        await consul.grant(*KEEP)
        looks, node = consul.strategy("of=sessions"), consul.strategy("of=sessions", endpoint="tcp://10.0.0.1:7400")
        await sees(looks)
        await node.lookup()
        await sees(looks, 1)
        await node.close()
        await sees(looks)

    against(main)


@pytest.mark.long(keep_one_in=6)
@pytest.mark.parametrize("rights", [None, ("service:read",), ("node:read",)])
def test_an_empty_list_names_the_policy_and_a_corrected_policy_applies_soon(against, rights, capsys):
    async def main(consul):
        await consul.register(1)
        if rights:
            await consul.grant(*rights)
        assert await asyncio.to_thread(run_command, ["discover", consul.source(), "--timeout", "60"]) == 0
        assert 'node_prefix "" { policy = "read" }' in capsys.readouterr().err
        if rights:
            strategy = consul.strategy()
            await sees(strategy)
            waiting = asyncio.create_task(sees(strategy, 1))
            await consul.grant(*READ)
            await waiting

    against(main, needs_acls=True)


def test_an_unknown_token_is_distinguished_from_a_missing_session_permission(against, tmp_path):
    async def main(consul):
        assert "key_prefix" in (await consul.strategy("of=sessions").lookup()).notes[0]
        await consul.grant("key:read")
        assert "session_prefix" in (await consul.strategy("of=sessions", endpoint="tcp://10.0.0.1:7400").lookup()).fault
        (tmp_path / "token").write_text(str(uuid.uuid4()))
        for options in ((), ("of=sessions",)):
            with pytest.raises(LookFailed, match="does not know the token"):
                await consul.strategy(*options).lookup()

    against(main, needs_acls=True)
