"""The source `consul://HOST:PORT/SERVICE`: the instances of a service in Consul.

Instances with failing health checks are dialled too, because their checks may be waiting for this very cluster to form.
Instances in maintenance are left out.
"""

import dataclasses
from typing import ClassVar, Final

import msgspec

from fdn.discovery.consul_agent import ConsulAgent, is_filtered
from fdn.discovery.http_client import HttpResponse
from fdn.discovery.strategy import DiscoveryContext, LookFailed, LookupResult
from fdn.transports.endpoint import Endpoint
from fdn.transports.errors import EndpointInvalid
from fdn.values.discovery_sources import Source

__all__ = ("Consul",)

_MAINTENANCE: Final = (
    "_service_maintenance",
    "_node_maintenance",
)  # prefixes of the checks that `consul maint` sets


class _Node(msgspec.Struct, frozen=True, rename="pascal"):
    node: str = ""
    address: str = ""


class _Service(msgspec.Struct, frozen=True, rename="pascal"):
    address: str = ""
    port: int = 0


class _Check(msgspec.Struct, frozen=True):
    check: str = msgspec.field(default="", name="CheckID")


class _Instance(msgspec.Struct, frozen=True, rename="pascal"):
    node: _Node
    service: _Service
    checks: list[_Check] | None = None


_decode: Final = msgspec.json.Decoder(list[_Instance]).decode


class Consul:
    """The discovery strategy that reads a service's instances from Consul."""

    is_watching: ClassVar[bool] = True

    def __init__(self, source: Source, context: DiscoveryContext) -> None:
        self._agent = ConsulAgent(source, context.rng)
        self._service = source.path
        self._query = {"tag": source.options["tag"]} if "tag" in source.options else {}

    async def lookup(self) -> LookupResult:
        """Wait until the service's instances have changed, and return them. The first call does not wait."""
        return await self._agent.watch(f"/v1/health/service/{self._service}", self._query, self._parse)

    async def close(self) -> None:
        """Close the connection to the agent."""
        await self._agent.close()

    def _parse(self, response: HttpResponse) -> LookupResult:
        needs = (
            f'service "{self._service}" {{ policy = "read" }} and node_prefix "" {{ policy = "read" }}; '
            "name the token with ?token_file=PATH"
        )
        if response.status == 403:
            raise LookFailed(f'this token may not read service "{self._service}": it needs {needs}')
        if response.status != 200:
            raise LookFailed(f"{self._agent.base} does not list {self._service}: {response}")
        try:
            instances = _decode(response.body)
        except msgspec.MsgspecError as error:
            raise LookFailed(f"{self._agent.base} does not answer as Consul does: {error}") from error
        found = _found(instances)
        if is_filtered(response):  # Consul omits what a token may not read, and still replies 200
            hidden = f'ACLs hide instances of service "{self._service}": the token needs {needs}'
            if not instances:
                raise LookFailed(hidden)
            return dataclasses.replace(found, notes=(*found.notes, hidden))
        if not instances:
            tag = f' with the tag "{self._query["tag"]}"' if self._query else ""
            return LookupResult(
                {}, (f'Consul lists no service "{self._service}"{tag}; with ACLs, the token needs {needs}',)
            )
        return found


def _found(instances: list[_Instance]) -> LookupResult:
    nodes: dict[str, str] = {}
    notes: list[str] = []
    for instance in instances:
        address, port = instance.service.address or instance.node.address, instance.service.port
        if any(check.check.startswith(_MAINTENANCE) for check in instance.checks or ()):
            notes.append(f"{address}:{port} is in maintenance")
            continue
        try:
            endpoint = Endpoint.parse(f"tcp://[{address}]:{port}" if ":" in address else f"tcp://{address}:{port}")
            endpoint.check_dialable()
        except EndpointInvalid as error:
            notes.append(f"{instance.node.node}: {error}")
            continue
        nodes[str(endpoint)] = f"on {instance.node.node}"
    return LookupResult(nodes, tuple(notes))
