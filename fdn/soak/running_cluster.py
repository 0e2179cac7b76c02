"""The user's running cluster as the soak's target. The handlers run in the soak's own process.

Only a member can run workflows, so the process joins as a stateless worker if it can. Otherwise a client serves the
handlers, and the run has no workflows.
"""

import contextlib
import socket
from collections.abc import AsyncIterator, Sequence
from typing import Final

from fdn.client.client import Client
from fdn.errors import ConfigError, Error, NotFound, Unreachable
from fdn.keys.key_files import read_key
from fdn.node import Node
from fdn.services.alerts.requests import AckAlerts
from fdn.settings import Settings
from fdn.settings.config_file import LoadedSettings, load
from fdn.soak.app import SoakHandlers
from fdn.soak.promise_ledger import PromiseLedger
from fdn.soak.run import KEEP, RunPlan, SoakTarget
from fdn.soak.settings import split_settings
from fdn.soak.traffic import TIMEOUT_S
from fdn.system_requests.retry import with_retries
from fdn.transports.endpoint import Endpoint

__all__ = ("RunningCluster", "close_alerts")

_TAG: Final = "soak-worker"
_CLUSTER_WIDE: Final = ("streams.", "healing.", "alerts.")  # a node with these settings would change the whole cluster
_KEY_HINT: Final = "issue a node key for the soak (`fdn keys issue soak`), and set FDN_KEY_FILE"


class RunningCluster(SoakTarget):
    """A cluster that the soak has not started.

    Args:
        loaded: The settings of the command.
        seeds: The addresses of some members.
        bind: The worker's address. Empty selects free ports on the interface that leads to the cluster.
    """

    def __init__(self, loaded: LoadedSettings, seeds: Sequence[str], bind: str = "") -> None:
        self._loaded = loaded
        self._seeds = seeds
        self._bind = bind

    def client(self) -> Client:
        settings = self._loaded.settings
        client = Client(*self._seeds, cluster=settings.cluster, key_file=settings.key_file, timeout=TIMEOUT_S)
        # A client connected to the soak's own worker would get replies without using any of the user's members.
        client._core.connection.addresses.avoided_tag = _TAG
        return client

    @contextlib.asynccontextmanager
    async def serving(self, plan: RunPlan) -> AsyncIterator[dict[str, str]]:
        handlers = SoakHandlers(plan.prefix, PromiseLedger(plan.folder), plan.kinds, KEEP)
        skipped = {}
        async with self.client() as client, contextlib.AsyncExitStack() as stack:
            if "workflow" in plan.kinds:
                try:
                    settings = await self._worker_settings(client, plan.prefix)
                    await stack.enter_async_context(Node(handlers.app(), settings=settings))
                except Error as error:
                    skipped["workflow"] = f"the soak cannot join as a member: {error.message}; {error.hint}"
            if skipped or "workflow" not in plan.kinds:
                await handlers.serve(client)
            yield skipped

    async def _worker_settings(self, client: Client, prefix: str) -> Settings:
        """Return the settings with which the soak's worker joins the cluster.

        Raises:
            ConfigError: The key is a client's key, or belongs to one of the user's members.
        """
        name = prefix
        settings = self._loaded.settings
        if settings.key_file:
            key = read_key(settings.key_file).entry
            name = key.name
            if key.role != "node":
                raise ConfigError(f"the key of {name} is a client's key", hint=_KEY_HINT)
            if any(it.name == name and _TAG not in it.tags for it in await client.members()):
                raise ConfigError(f"the key belongs to the member {name}", hint=_KEY_HINT)
        kept, _ = split_settings(self._loaded)
        overrides = {
            "name": name,
            "cluster": settings.cluster,
            "key_file": settings.key_file,
            "insecure": settings.insecure,
            "bind": self._bind or _local_endpoint_for(client.endpoint),
            "join": (client.endpoint,),
            "join_timeout_s": TIMEOUT_S,
            "stateless": True,
            "tags": (_TAG, prefix),
        }
        return load(
            {key: it for key, it in kept.items() if not key.startswith(_CLUSTER_WIDE)} | overrides, files=()
        ).settings


async def close_alerts(client: Client, prefix: str) -> None:
    """Close the alerts about a killed run's worker and services, which will never return."""

    async def dead_workers() -> list[str]:
        # match by tag: with a key, the worker has the key's name
        workers = [it for it in await client.members() if prefix in it.tags]
        if any(it.status == "suspect" for it in workers):
            raise Unreachable(f"the worker of {prefix} is not declared dead yet", hint="repeat this command")
        return [it.name for it in workers if it.status == "dead"]

    names = await with_retries(dead_workers, limit_s=2 * TIMEOUT_S, is_read=True)
    for match in (f"{prefix}*", *(f"node_gone:{name}" for name in names)):
        with contextlib.suppress(NotFound):
            await client._port.send_request(AckAlerts(match, by="fdn soak", close=True))


def _local_endpoint_for(address: str) -> str:
    """Return an endpoint with free ports, on the interface from which this machine reaches `address`."""
    peer = Endpoint.parse(address)
    if peer.scheme != "tcp":
        return "tcp://127.0.0.1:0"
    try:
        with socket.socket(socket.AF_INET6 if peer.is_ipv6 else socket.AF_INET, socket.SOCK_DGRAM) as probe:
            probe.connect((peer.host, peer.port))  # selects the route, and sends nothing
            return str(Endpoint("tcp", probe.getsockname()[0], 0))
    except OSError as error:
        raise ConfigError(f"no interface leads to {address}: {error}", hint="pass --bind") from None
