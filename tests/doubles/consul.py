"""Stands in for a Consul agent: services with their health, sessions, and the keys that these hold.

tests/integration/discovery/test_consul_servers.py runs the same tests against this emulator and a real agent.
Traefik, vmagent and py-consul use it in test_consul_clients.py.
"""

import asyncio
import base64
import contextlib
import json
import re
import uuid
from collections.abc import Callable
from typing import Any, Final

from aiohttp import web

__all__ = ("ConsulAgent", "instance")

_WAIT_S: Final = 300.0
_SECONDS: Final = {"ms": 0.001, "s": 1.0, "m": 60.0}
_MACHINE: Final = "m-agent"


def instance(
    address: str,
    port: int = 7400,
    *checks: str,
    own_address: str = "",
    service: str = "fdn",
    tags: tuple[str, ...] = (),
) -> dict[str, Any]:
    """An instance of a service on a machine; `checks` are the ids of those that fail."""
    name = f"m-{address}"
    return {
        "Node": {
            "ID": str(uuid.uuid5(uuid.NAMESPACE_DNS, name)),
            "Node": name,
            "Address": address,
            "Datacenter": "dc1",
        },
        "Service": {
            "ID": service,
            "Service": service,
            "Address": own_address,
            "Port": port,
            "Tags": [*tags] or None,
            "Meta": None,
            "Weights": {"Passing": 1, "Warning": 1},
        },
        "Checks": [
            {"Node": name, "CheckID": check, "Status": "critical", "ServiceID": service, "ServiceName": service}
            for check in checks
        ],
    }


class ConsulAgent:
    """See the module; `handle` answers requests.

    Attributes:
        index: Of the last change.
        rights: The rights of each token, such as `service:read`; the anonymous token is "". None turns ACLs off.
        marks_filtered: Whether an answer says that ACLs have filtered it. Consul 1.7 does not.
        unhealthy_reason: A status that every request gets, if it is not 0.
        keys: The stored pairs, by key.
        asked: The query of each request for the health of a service, or for keys.
        sessions: The names of those that live, by their ids.
    """

    def __init__(self) -> None:
        self._instances: list[dict[str, Any]] = []
        self.keys: dict[str, dict[str, Any]] = {}
        self._news = asyncio.Condition()
        self.index = 7
        self.rights: dict[str, set[str]] | None = None
        self.marks_filtered = False
        self.unhealthy_reason = 0
        self.asked: list[dict[str, str]] = []
        self.sessions: dict[str, str] = {}

    async def hold(self, *instances: dict[str, Any], index: int | None = None) -> None:
        """These are the instances from now on."""
        self._instances = [*instances]
        await self._changed(index)

    async def end_session(self, session: str) -> None:
        """As when nobody has renewed it in time: its keys go, too."""
        del self.sessions[session]
        self.keys = {key: pair for key, pair in self.keys.items() if pair["Session"] != session}
        await self._changed()

    async def handle(self, request: web.BaseRequest) -> web.StreamResponse:
        """Answer one request."""
        if self.rights is not None and request.headers.get("X-Consul-Token", "") not in ("", *self.rights):
            return web.Response(status=403, text="ACL not found")
        right = {"kv": "key:write", "session": "session:write"}.get(request.path.split("/")[2], "service:write")
        if request.method == "PUT" and not self._admit(request, right):
            return web.Response(status=403, text="Permission denied")
        if self.unhealthy_reason:
            return web.Response(status=self.unhealthy_reason, text="No cluster leader")
        for method, pattern, answer in self._ROUTES:
            match = re.fullmatch(pattern, request.path)
            if match and method == request.method:
                result: web.StreamResponse = await answer(self, request, *match.groups())
                return result
        return web.Response(status=404, text=f"Invalid URL path: {request.path}")

    def _admit(self, request: web.BaseRequest, *rights: str) -> bool:
        held = (self.rights or {}).get(request.headers.get("X-Consul-Token", ""), ())
        return self.rights is None or all(it in held or it.replace("read", "write") in held for it in rights)

    # -- what may be read; with an index, once it has changed

    async def _self(self, request: web.BaseRequest) -> web.Response:
        return web.json_response({"Config": {"Datacenter": "dc1", "NodeName": _MACHINE, "Server": True}, "Member": {}})

    async def _services(self, request: web.BaseRequest) -> web.Response:
        def read() -> dict[str, list[str]]:
            services: dict[str, set[str]] = {"consul": set()}
            for one in self._instances:
                services.setdefault(one["Service"]["Service"], set()).update(one["Service"]["Tags"] or ())
            return {name: sorted(tags) for name, tags in services.items()}

        return await self._read(request, read)

    async def _health(self, request: web.BaseRequest, service: str) -> web.Response:
        query = request.query
        self.asked.append(dict(query))
        return await self._read(
            request,
            lambda: [
                one
                for one in self._instances
                if one["Service"]["Service"].lower() == service.lower()
                and {*map(str.lower, query.getall("tag", ()))} <= {*map(str.lower, one["Service"]["Tags"] or ())}
                and not ("passing" in query and one["Checks"])
            ],
        )

    async def _checks(self, request: web.BaseRequest) -> web.Response:
        return await self._read(request, lambda: [check for one in self._instances for check in one["Checks"]])

    async def _pairs(self, request: web.BaseRequest, prefix: str) -> web.Response:
        self.asked.append(dict(request.query))
        return await self._read(request, lambda: [pair for key, pair in self.keys.items() if key.startswith(prefix)])

    async def _read(self, request: web.BaseRequest, read: Callable[[], Any]) -> web.Response:
        query = request.query
        needs = ("key:read",) if request.path.startswith("/v1/kv/") else ("service:read", "node:read")
        may_read = self._admit(request, *needs)  # as of the request's arrival
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(_seconds(query.get("wait", "")) or _WAIT_S), self._news:
                while int(query.get("index", "0")) == self.index:
                    await self._news.wait()
        found = read()
        headers = {"X-Consul-Index": str(self.index), "X-Consul-KnownLeader": "true", "X-Consul-LastContact": "0"}
        if found and not may_read:  # Consul refuses no read: it filters the result
            found = type(found)()
            headers |= {"X-Consul-Results-Filtered-By-ACLs": "true"} if self.marks_filtered else {}
        missing = not found and request.path.startswith("/v1/kv/")  # keys that are not there are no empty list
        return web.json_response(found, headers=headers, status=404 if missing else 200)

    # -- what may be changed

    async def _register(self, request: web.BaseRequest) -> web.Response:
        said = await _said(request)
        address, name = said.get("address") or "", said["name"]
        given = instance("127.0.0.1", said.get("port") or 0, own_address=address, service=name)
        given["Service"] |= {"ID": said.get("id") or name, "Tags": said.get("tags")}
        self._instances = [*self._others(given["Service"]["ID"]), given]
        await self._changed()
        return web.Response()

    async def _deregister(self, request: web.BaseRequest, service: str) -> web.Response:
        self._instances = self._others(service)
        await self._changed()
        return web.Response()

    def _others(self, service: str) -> list[dict[str, Any]]:
        return [one for one in self._instances if one["Service"]["ID"] != service]

    async def _begin_session(self, request: web.BaseRequest) -> web.Response:
        said = await _said(request)
        if not 10.0 <= _seconds(said.get("ttl", "10s")) <= 86400.0:
            return web.Response(status=400, text="Invalid Session TTL '...', must be between [10s=24h0m0s]")
        session = str(uuid.uuid4())
        self.sessions[session] = said.get("name", "")
        return web.json_response({"ID": session})

    async def _renew_session(self, request: web.BaseRequest, session: str) -> web.Response:
        if session not in self.sessions:
            return web.Response(status=404, text=f"Session id '{session}' not found")
        return web.json_response([{"ID": session, "TTL": "15s", "Behavior": "delete"}])

    async def _destroy_session(self, request: web.BaseRequest, session: str) -> web.Response:
        if session in self.sessions:
            await self.end_session(session)
        return web.json_response(True)

    async def _put(self, request: web.BaseRequest, key: str) -> web.Response:
        if not re.fullmatch(r"[a-zA-Z0-9,_./\-?&=]+", key):  # Consul 1.21.5, hashicorp/consul#22835
            return web.Response(status=500, text="invalid key name")
        session = request.query.get("acquire", "")
        if session not in self.sessions:
            return web.Response(status=500, text=f'rpc error making call: invalid session "{session}"')
        held = self.keys.get(key, {}).get("Session", session)
        if held == session:
            value = base64.b64encode(await request.read()).decode()
            self.keys[key] = {"Key": key, "Value": value, "Session": session, "Flags": 0, "LockIndex": 1}
            await self._changed()
        return web.json_response(held == session)

    async def _changed(self, index: int | None = None) -> None:
        async with self._news:
            self.index = self.index + 1 if index is None else index
            self._news.notify_all()

    _ROUTES: Final = (
        ("GET", "/v1/agent/self", _self),
        ("GET", "/v1/catalog/services", _services),
        ("GET", "/v1/health/service/([^/]+)", _health),
        ("GET", "/v1/health/state/any", _checks),
        ("PUT", "/v1/agent/service/register", _register),
        ("PUT", "/v1/agent/service/deregister/([^/]+)", _deregister),
        ("PUT", "/v1/session/create", _begin_session),
        ("PUT", "/v1/session/renew/([^/]+)", _renew_session),
        ("PUT", "/v1/session/destroy/([^/]+)", _destroy_session),
        ("GET", "/v1/kv/(.+)", _pairs),
        ("PUT", "/v1/kv/(.+)", _put),
    )


async def _said(request: web.BaseRequest) -> dict[str, Any]:
    return {name.lower(): value for name, value in json.loads(await request.read()).items()}  # in any case, as there


def _seconds(written: str) -> float:
    return sum(float(number) * _SECONDS[unit] for number, unit in re.findall(r"([0-9.]+)(ms|s|m)", written))
