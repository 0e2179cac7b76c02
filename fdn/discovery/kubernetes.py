"""The source `k8s://NAMESPACE?selector=LABELS`: the pods behind a Kubernetes service, or the pods with certain labels.

It follows Kubernetes' list-and-watch pattern. A watch that ends resumes from its last resource version. If that version
has expired (410), the resources are listed again. Without permission to watch, they are listed every few seconds.

The token is read again for each request, because it is rotated every hour. Terminating pods are left out. A forbidden
list (403) says nothing about the pods, so it is an error, which names the missing permission.
"""

import asyncio
import os
from collections.abc import AsyncIterator, Iterator, Mapping
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any, ClassVar, Final

import msgspec

from fdn.discovery.http_client import DiscoveryHttpClient, HttpResponse, decoded, read_secret
from fdn.discovery.strategy import DiscoveryContext, LookFailed, LookupResult
from fdn.transports.endpoint import Endpoint
from fdn.values.discovery_sources import DEFAULT_PORT, Source

__all__ = ("Kubernetes",)

_ACCOUNT: Final = "/var/run/secrets/kubernetes.io/serviceaccount"
# The number of resources in one page of a list.
_PAGE: Final = "500"
_WATCH_S: Final = 240
_REWATCH_DELAY_S: Final = 0.5  # delay from the end of a watch to the next watch or list
_POLL_S: Final = 5.0  # delay between lists, if watching is forbidden
_PORT_NAME: Final = "fdn"


class _Reference(msgspec.Struct, frozen=True):
    name: str = ""


class _Metadata(msgspec.Struct, frozen=True, rename="camel"):
    name: str = ""
    resource_version: str = ""
    deletion_timestamp: str | None = None
    # The token for the next page of a list; empty on the last page.
    more: str = msgspec.field(default="", name="continue")


class _Conditions(msgspec.Struct, frozen=True):
    terminating: bool | None = None


class _Endpoint(msgspec.Struct, frozen=True, rename="camel"):
    addresses: list[str] = []
    conditions: _Conditions = _Conditions()
    target_ref: _Reference | None = None


class _Port(msgspec.Struct, frozen=True):
    name: str | None = None
    port: int | None = None


class _Slice(msgspec.Struct, frozen=True):
    """An EndpointSlice: up to some hundred addresses of a service, of one family."""

    metadata: _Metadata
    endpoints: list[_Endpoint] | None = None
    ports: list[_Port] | None = None

    def nodes(self, port: int) -> Iterator[tuple[str, int, str]]:
        """Yield the address, port and origin of each endpoint. The port is 0 for a terminating endpoint."""
        named = (each.port for each in self.ports or () if each.name == _PORT_NAME)
        chosen = port or next(named, None) or DEFAULT_PORT
        for endpoint in self.endpoints or ():
            who = f"pod {endpoint.target_ref.name}" if endpoint.target_ref else "an address"
            for address in endpoint.addresses:
                yield address, 0 if endpoint.conditions.terminating else chosen, f"{who} in slice {self.metadata.name}"


class _Status(msgspec.Struct, frozen=True):
    phase: str = ""
    ip: str = msgspec.field(default="", name="podIP")


class _Pod(msgspec.Struct, frozen=True):
    metadata: _Metadata
    status: _Status = _Status()

    def nodes(self, port: int) -> Iterator[tuple[str, int, str]]:
        """Yield the address, port and origin of a pending or running pod. The port is 0 if it is terminating."""
        if self.status.ip and self.status.phase in ("Pending", "Running"):
            ends = self.metadata.deletion_timestamp is not None
            yield self.status.ip, 0 if ends else port or DEFAULT_PORT, f"pod {self.metadata.name}"


class _Event(msgspec.Struct, frozen=True):
    type: str
    object: msgspec.Raw


class _ApiError(msgspec.Struct, frozen=True):
    code: int = 0
    message: str = ""


class _Listing(msgspec.Struct, frozen=True):
    metadata: _Metadata
    items: list[msgspec.Raw] | None = None


class Kubernetes:
    """The discovery strategy that lists and watches Kubernetes pods."""

    is_watching: ClassVar[bool] = True

    def __init__(self, source: Source, context: DiscoveryContext) -> None:
        options = source.options
        self._account = options.get("account", _ACCOUNT)
        # If it is empty, `_path` reads the service account's namespace.
        self._namespace = source.host
        self._selector = options["selector"]
        # 0 takes a slice's port named `_PORT_NAME`, or else the default port.
        self._port = int(options.get("port", "0"))
        self._kind: type[_Pod | _Slice] = _Pod if options.get("of") == "pods" else _Slice
        self._resource = "pods" if self._kind is _Pod else "endpointslices"
        self._group = "/api/v1" if self._kind is _Pod else "/apis/discovery.k8s.io/v1"
        ca = Path(self._account, "ca.crt")
        self._rng = context.rng
        self._may_watch = True
        self._http = DiscoveryHttpClient(options.get("api") or _api(), str(ca) if ca.exists() else "")
        self._version = ""  # the resource version to watch from; empty if a list is needed
        self._resources: dict[str, _Slice | _Pod] = {}
        self._last_result: LookupResult | None = None
        self._watch: AsyncIterator[bytes] | None = None
        # Keeps the response of `_watch` open between lookups.
        self._watching = AsyncExitStack()

    async def lookup(self) -> LookupResult:
        """Wait until the matching addresses have changed, and return them. The first call does not wait."""
        try:
            while True:
                if not self._version:
                    await self._list()
                elif not await self._next_event():
                    await self._stop_watching()
                    await asyncio.sleep(
                        self._rng.uniform(0.5, 1.5) * (_REWATCH_DELAY_S if self._may_watch else _POLL_S)
                    )
                    continue
                found = self._found()
                if found != self._last_result:
                    self._last_result = found
                    return found
        except LookFailed:
            self._version, self._last_result = "", None  # list again, and return the result even if it is unchanged
            await self.close()
            raise

    async def close(self) -> None:
        """End the watch, and close the connection."""
        await self._stop_watching()
        await self._http.close()

    # -- requests

    async def _list(self) -> None:
        held: dict[str, _Slice | _Pod] = {}
        more = ""
        while True:
            query = {"labelSelector": self._selector, "limit": _PAGE} | ({"continue": more} if more else {})
            response = await self._http.request(self._path(), query=query, headers=self._headers())
            if response.status != 200:
                raise self._refusal(response, "list")
            page = _decoded(response.body, _Listing)
            for item in page.items or ():
                one = _decoded(item, self._kind)
                held[one.metadata.name] = one
            more = page.metadata.more
            if not more:
                break
        self._resources, self._version = held, page.metadata.resource_version

    async def _next_event(self) -> bool:
        """Apply the next watch event, and open the watch if needed. Return False if the watch has ended.

        `_version` is cleared if a new list is needed.
        """
        if self._watch is None:
            query = {
                "labelSelector": self._selector,
                "watch": "true",
                "allowWatchBookmarks": "true",
                "resourceVersion": self._version,
                "timeoutSeconds": str(_WATCH_S),
            }
            response, lines = await self._watching.enter_async_context(
                # The server ends a watch after `_WATCH_S`, so a longer silence means a dead connection.
                self._http.stream(self._path(), query=query, headers=self._headers(), silence_s=_WATCH_S + 30.0)
            )
            if response.status in (403, 410):
                self._may_watch = response.status != 403
                self._version = ""
                return False
            if response.status != 200:
                raise self._refusal(response, "watch")
            self._watch = lines
        line = await anext(self._watch, None)
        if line is None:
            return False
        event = _decoded(line, _Event)
        if event.type == "ERROR":
            api_error = _decoded(event.object, _ApiError)
            if api_error.code == 410:
                self._version = ""
                return False
            raise LookFailed(f"{self._http.base}: {api_error.code} {api_error.message}")
        one = _decoded(event.object, self._kind)
        # A BOOKMARK event only advances the version.
        self._version = one.metadata.resource_version or self._version
        if event.type == "DELETED":
            self._resources.pop(one.metadata.name, None)
        elif event.type in ("ADDED", "MODIFIED"):
            self._resources[one.metadata.name] = one
        return True

    async def _stop_watching(self) -> None:
        self._watch = None
        await self._watching.aclose()

    def _path(self) -> str:
        if not self._namespace:
            self._namespace = read_secret(f"{self._account}/namespace")
        return f"{self._group}/namespaces/{self._namespace}/{self._resource}"

    def _headers(self) -> Mapping[str, str]:
        token = Path(self._account, "token")
        return {"Authorization": f"Bearer {read_secret(str(token))}"} if token.exists() else {}

    def _refusal(self, response: HttpResponse, verb: str) -> LookFailed:
        if response.status == 403:
            return self._forbidden(verb)
        return LookFailed(f"{self._http.base} does not {verb} {self._resource}: {response}")

    def _forbidden(self, verb: str) -> LookFailed:
        group = "" if self._kind is _Pod else "discovery.k8s.io"
        return LookFailed(
            f'this service account may not {verb} {self._resource} in namespace "{self._namespace}"; bind it to a Role '
            f'with apiGroups: ["{group}"], resources: ["{self._resource}"], verbs: ["list", "watch"]'
        )

    # -- the result

    def _found(self) -> LookupResult:
        nodes: dict[str, str] = {}
        notes = [] if self._may_watch else [str(self._forbidden("watch"))]
        for one in self._resources.values():
            for address, port, origin in one.nodes(self._port):
                if port:
                    nodes[str(Endpoint("tcp", address, port))] = origin
                else:
                    notes.append(f"{origin} is ending")
        where = f'the selector "{self._selector}" in namespace "{self._namespace}"'
        if not self._resources:
            labels = "" if self._kind is _Pod else "; a slice has its Service's labels, and ?of=pods selects pods"
            notes.append(f"no {self._resource} match {where}{labels}")
        elif not (nodes or notes):
            notes.append(f"the {self._resource} that match {where} have no pod with an address")
        return LookupResult(nodes, tuple(notes))


def _api() -> str:
    host, port = os.environ.get("KUBERNETES_SERVICE_HOST", ""), os.environ.get("KUBERNETES_SERVICE_PORT", "443")
    if not host:
        return "https://kubernetes.default.svc"
    return f"https://[{host}]:{port}" if ":" in host else f"https://{host}:{port}"


def _decoded(content: bytes | msgspec.Raw, kind: Any) -> Any:
    return decoded(content, kind, "the answer is not a valid Kubernetes response")
