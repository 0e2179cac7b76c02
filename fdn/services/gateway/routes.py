"""The gateway's paths and query parameters, for the server and the OpenAPI document. Pure."""

import datetime
import re
import urllib.parse
from collections.abc import Mapping
from typing import Annotated, Any, Final, NamedTuple, TypeAlias

import msgspec

from fdn.errors import BadRequest, NotFound

__all__ = ("KEY_CHARACTERS_MAX", "ROUTES", "GatewayRoute", "RunFailure", "find_route", "read_query")

KEY_CHARACTERS_MAX: Final = 128  # of `Idempotency-Key`, and of the id of an actor's call


class _NoQuery(msgspec.Struct):
    pass


class _TimeoutQuery(msgspec.Struct):
    timeout_s: Annotated[float, msgspec.Meta(gt=0, le=3600)] | None = None


class _WaitQuery(msgspec.Struct):
    wait_s: Annotated[float, msgspec.Meta(ge=0, le=60)] = 0.0


class _PollQuery(msgspec.Struct):
    wait_s: Annotated[float, msgspec.Meta(ge=0.1, le=60)] = 30.0
    lease_s: Annotated[float, msgspec.Meta(ge=0.1, le=3600)] = 30.0


class _PublishQuery(msgspec.Struct):
    key: Annotated[str, msgspec.Meta(min_length=1, max_length=256)] | None = None
    durable: bool = False


_Seconds: TypeAlias = Annotated[float, msgspec.Meta(ge=0, le=1e9)]


class _SubmitQuery(msgspec.Struct):
    """The query parameters of a task submission, which are fields of `NewTask`."""

    after_s: _Seconds = 0.0
    at: Annotated[datetime.datetime, msgspec.Meta(tz=True)] | None = None
    priority: Annotated[int, msgspec.Meta(ge=-1000, le=1000)] | None = None
    # text rather than a flag, because the handler passes values other than "true" and "false" on
    unique: str = "false"
    debounce_s: _Seconds | None = None
    expires_s: _Seconds = 0.0

    def __post_init__(self) -> None:
        # A date such as 20261227 reads as Unix seconds of 1970, and would start the task at once.
        if self.at is not None and not 1e9 <= self.at.timestamp() <= 1e10:
            raise ValueError(f"`at` is in the year {self.at.year}; send Unix seconds, or 2030-12-27T04:30:00Z")


class RunFailure(msgspec.Struct, forbid_unknown_fields=True):
    """Why a run has failed. `no_retry` fails a task at once, and `retry_after_s` sets the pause before its retry."""

    message: str
    traceback: str = ""
    no_retry: bool = False
    retry_after_s: _Seconds | None = None


class GatewayRoute(NamedTuple):
    """One operation of the gateway. `name` is also the name of its handler in `GatewayOperations`.

    Attributes:
        section: The section of the schema that has the signatures for this route's `{name}`.
        query: The Struct whose fields are the query parameters.
        is_idempotent: Whether the route takes `Idempotency-Key`.
        streams: Whether the response is a stream of server-sent events.
        polls: Whether the request is a long poll for a run, and gets the status 204 without one.
        reports: Whether the request reports on a run in progress, and so is accepted while the node drains.
    """

    name: str
    method: str
    path: str
    summary: str
    section: str = ""
    query: type[msgspec.Struct] = _NoQuery
    status: int = 200
    is_idempotent: bool = False
    streams: bool = False
    polls: bool = False
    reports: bool = False


_TASK: Final = "/v1/tasks/{name}/{id}"
ROUTES: Final = (
    GatewayRoute("describe", "GET", "/openapi.json", "Describe this gateway."),
    GatewayRoute("call", "POST", "/v1/calls/{name}", "Call a service.", "services", _TimeoutQuery),
    GatewayRoute(
        "stream", "POST", "/v1/calls/{name}/items", "Read a streamed reply.", "streams", _TimeoutQuery, streams=True
    ),
    GatewayRoute("submit", "POST", "/v1/tasks/{name}", "Store a task.", "tasks", _SubmitQuery, 202, is_idempotent=True),
    GatewayRoute("get", "GET", _TASK, "Read a task with its result.", "tasks", _WaitQuery),
    GatewayRoute("cancel", "DELETE", _TASK, "Cancel a task."),
    GatewayRoute("follow", "GET", f"{_TASK}/events", "Follow a task's progress until its end.", streams=True),
    GatewayRoute("signal", "POST", f"{_TASK}/signals/{{signal}}", "Signal a workflow.", status=202, is_idempotent=True),
    GatewayRoute(
        "actor",
        "POST",
        "/v1/actors/{name}/{key}/{method}",
        "Call an actor.",
        "actors",
        _TimeoutQuery,
        is_idempotent=True,
    ),
    GatewayRoute(
        "publish", "POST", "/v1/events/{name}", "Publish an event.", "events", _PublishQuery, 202, is_idempotent=True
    ),
    GatewayRoute("subscribe", "GET", "/v1/events/{name}", "Read the events of a subject or pattern.", streams=True),
    GatewayRoute("fetch_task", "POST", "/v1/workers/tasks/{name}", "Wait for a task.", query=_PollQuery, polls=True),
    GatewayRoute(
        "fetch_event", "POST", "/v1/workers/events/{group}", "Wait for an event.", query=_PollQuery, polls=True
    ),
    GatewayRoute("renew", "POST", "/v1/runs/{run}/lease", "Renew a run's lease, and report progress.", reports=True),
    GatewayRoute("succeed", "POST", "/v1/runs/{run}/result", "End a run with its result.", reports=True),
    GatewayRoute("fail", "POST", "/v1/runs/{run}/error", "End a run with an error.", reports=True),
)
# each route's path as a regular expression, in which `{name}` becomes a named group for one segment
_PATTERNS: Final = [(re.compile(re.sub(r"\\\{(\w+)\\\}", r"(?P<\1>[^/]+)", re.escape(it.path))), it) for it in ROUTES]


def find_route(method: str, raw_path: str) -> tuple[GatewayRoute, dict[str, str]]:
    """Return the route of a request, and the decoded values in its path.

    Raises:
        NotFound: No route matches. If only the method is wrong, the error's `facts["allow"]` lists the right ones.
        BadRequest: The path is not UTF-8.
    """
    found = {route.method: (route, match) for pattern, route in _PATTERNS if (match := pattern.fullmatch(raw_path))}
    if method not in found:
        message = f"no route is {method} {raw_path:.200}"
        raise NotFound(message, hint="GET /openapi.json lists the routes", allow=", ".join(found))
    route, match = found[method]
    try:
        return route, {key: urllib.parse.unquote_to_bytes(it).decode() for key, it in match.groupdict().items()}
    except UnicodeError:
        raise BadRequest("the path is not UTF-8") from None


def read_query(route: GatewayRoute, query: Mapping[str, str]) -> Any:
    """Return the query parameters as the route's Struct.

    Raises:
        BadRequest: A parameter is unknown, or has an invalid value.
    """
    known = route.query.__struct_fields__
    hint = f"this route takes {', '.join(known) or 'none'}"
    # raises for the first unknown parameter
    for key in query.keys() - known:
        raise BadRequest(f"the query parameter {key!r:.100} is unknown", hint=hint)
    try:
        return msgspec.convert(dict(query), route.query, strict=False)
    except ValueError as error:
        raise BadRequest(f"the query cannot be read: {error}", hint=hint) from None
