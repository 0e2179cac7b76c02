"""Stands in for the API server of Kubernetes, as far as lists and watches go, with all that may go wrong there.

tests/integration/discovery/test_kubernetes_servers.py runs the same tests against this emulator and a real API server.
"""

import asyncio
import json
from typing import Any

from aiohttp import web

__all__ = ("KubernetesApi", "pod", "slice_of")


def slice_of(*addresses: str, port: int | None = None, terminating: str = "", app: str = "fdn") -> dict[str, Any]:
    """An EndpointSlice with these addresses, and one that is ending."""
    endpoints = [
        {
            "addresses": [address],
            "conditions": {"ready": address != terminating, "terminating": address == terminating},
            "targetRef": {"kind": "Pod", "name": f"fdn-{address.rpartition('.')[2]}"},
        }
        for address in (*addresses, *filter(None, (terminating,)))
    ]
    ports = None if port is None else [{"name": "web", "port": 80}, {"name": "fdn", "port": port}]
    return {"metadata": {"labels": {"app": app}}, "addressType": "IPv4", "endpoints": endpoints or None, "ports": ports}


def pod(address: str, phase: str = "Running", deleted: bool = False, app: str = "fdn") -> dict[str, Any]:
    """A pod."""
    metadata: dict[str, Any] = {"labels": {"app": app}}
    if deleted:
        metadata["deletionTimestamp"] = "2026-01-01T00:00:00Z"
    return {"metadata": metadata, "status": {"phase": phase, "podIP": address}}


class KubernetesApi:
    """See the module; `handle` answers requests.

    Attributes:
        tokens: Those that are good; empty lets everybody in.
        forbidden: Verbs that nobody may: "list", "watch".
        asked: Each request, as its verb and its query.
    """

    def __init__(self, resource: str = "endpointslices", namespace: str = "shop") -> None:
        group = "/api/v1" if resource == "pods" else "/apis/discovery.k8s.io/v1"
        self._path = f"{group}/namespaces/{namespace}/{resource}"
        self._objects: dict[str, dict[str, Any]] = {}
        self._version = 10
        self._events: list[tuple[int, Any]] = []
        self._forgotten = 0
        self._news = asyncio.Condition()
        self._generation = 0  # of watches: those of a former one end
        self.tokens: set[str] = set()
        self.forbidden: set[str] = set()
        self.asked: list[tuple[str, dict[str, str]]] = []

    async def put(self, name: str, it: dict[str, Any]) -> None:
        """Create or replace an object."""
        kind = "MODIFIED" if name in self._objects else "ADDED"
        self._version += 1
        it["metadata"] |= {"name": name, "resourceVersion": str(self._version)}
        self._objects[name] = it
        await self._tell(kind, it)

    async def delete(self, name: str) -> None:
        """Delete an object."""
        self._version += 1
        it = self._objects.pop(name)
        it["metadata"]["resourceVersion"] = str(self._version)
        await self._tell("DELETED", it)

    async def forget(self) -> None:
        """Forget the past, and end all watches: who goes on from before this gets 410."""
        self._version += 1
        self._forgotten = self._version
        await self.end_watches()

    async def end_watches(self) -> None:
        """What happens to each when its time is over."""
        async with self._news:
            self._generation += 1
            self._news.notify_all()

    async def handle(self, request: web.BaseRequest) -> web.StreamResponse:
        """Answer one request."""
        if request.method == "POST" and request.path == self._path:
            it = json.loads(await request.read())
            await self.put(it["metadata"]["name"], it)
            return web.json_response(it, status=201)
        if request.method == "DELETE" and request.path.startswith(f"{self._path}/"):
            if request.path.rpartition("/")[2] not in self._objects:
                return _refusal(404, "not found")
            await self.delete(request.path.rpartition("/")[2])
            return web.json_response({"kind": "Status", "status": "Success"})
        query = dict(request.query)
        verb = "watch" if query.get("watch") else "list"
        self.asked.append((verb, query))
        if self.tokens and request.headers.get("Authorization", "").removeprefix("Bearer ") not in self.tokens:
            return _refusal(401, "Unauthorized")
        if verb in self.forbidden:
            return _refusal(403, f"endpointslices is forbidden: User cannot {verb}")
        if request.path != self._path:
            return _refusal(404, "the server could not find the requested resource")
        return await self._watch(request, query) if verb == "watch" else self._list(query)

    def _list(self, query: dict[str, str]) -> web.Response:
        items = [it for _, it in sorted(self._objects.items()) if _fits(it, query)]
        begins, limit = int(query.get("continue", "0")), int(query.get("limit", "0")) or len(items)
        metadata = {"resourceVersion": str(self._version)}
        if begins + limit < len(items):
            metadata["continue"] = str(begins + limit)
        return web.json_response({"metadata": metadata, "items": items[begins : begins + limit] or None})

    async def _watch(self, request: web.BaseRequest, query: dict[str, str]) -> web.StreamResponse:
        known, generation = int(query["resourceVersion"]), self._generation
        if known < self._forgotten:
            # Newer servers say so in the stream, older ones by the status.
            event = {"type": "ERROR", "object": {"kind": "Status", "code": 410, "message": "too old resource version"}}
            return web.Response(text=json.dumps(event) + "\n") if known % 2 else _refusal(410, "Gone")
        response = web.StreamResponse()
        await response.prepare(request)
        while generation == self._generation:
            for version, event in self._events:
                if version > known and _fits(event["object"], query):
                    await response.write(json.dumps(event).encode() + b"\n")
            known = self._version
            mark = {"type": "BOOKMARK", "object": {"metadata": {"resourceVersion": str(known)}}}
            await response.write(json.dumps(mark).encode() + b"\n")
            async with self._news:
                while self._version == known and generation == self._generation:
                    await self._news.wait()
        return response

    async def _tell(self, kind: str, it: dict[str, Any]) -> None:
        async with self._news:
            self._events.append((self._version, {"type": kind, "object": json.loads(json.dumps(it))}))
            self._news.notify_all()


def _fits(it: dict[str, Any], query: dict[str, str]) -> bool:
    wanted = (term.partition("=") for term in query.get("labelSelector", "").split(",") if term)
    return all(it["metadata"].get("labels", {}).get(label) == value for label, _, value in wanted)


def _refusal(status: int, message: str) -> web.Response:
    return web.json_response({"kind": "Status", "code": status, "message": message}, status=status)
