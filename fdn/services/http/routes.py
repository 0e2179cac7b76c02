"""The HTTP routes that `fdn.parts` declares, and the check of a request against a route's role.

| role | methods | admitted |
|---|---|---|
| `public` | GET, HEAD | every client that reaches the listener |
| `reader` | GET, HEAD | clients of a loopback listener |
| `operator` | all | clients of a loopback listener, except pages from another site |
"""

from collections.abc import Iterable, Mapping
from typing import NamedTuple

from fdn.parts import PartOf
from fdn.services.http.consul import ConsulRefusal

__all__ = ("HttpRoute", "HttpRoutes")


class HttpRoute(NamedTuple):
    """A declared path, the part that serves it, and the role that it needs."""

    path: str
    part: str
    role: str


class HttpRoutes:
    """Finds the route of a request. The longest declared path wins."""

    def __init__(self, parts: Iterable[PartOf]) -> None:
        routes = (HttpRoute(path, part.name, role) for part in parts for path, role in part.routes.items())
        self._routes = sorted(routes, key=lambda route: -len(route.path))

    def admit(self, method: str, path: str, headers: Mapping[str, str], *, on_loopback: bool) -> HttpRoute:
        """Return the route of a request.

        Raises:
            ConsulRefusal: No part declares the path, or the request lacks the route's role.
        """
        route = next((route for route in self._routes if _matches(route.path, path)), None)
        if method not in ("GET", "HEAD") and (route is None or route.role != "operator"):
            raise ConsulRefusal(405, "nothing can be changed here")
        if route is None:
            raise ConsulRefusal(404, f"there are {', '.join(sorted(each.path for each in self._routes))}")
        if route.role != "public" and not on_loopback:
            raise ConsulRefusal(403, f"{route.path} needs the role {route.role}, which only a loopback listener grants")
        if route.role == "operator" and _is_cross_site(headers):
            raise ConsulRefusal(403, f"{route.path} takes no request from a page of another site")
        return route


def _matches(declared: str, path: str) -> bool:
    return path.startswith(declared) if declared.endswith("/") else path == declared


def _is_cross_site(headers: Mapping[str, str]) -> bool:
    own = f"http://{headers.get('Host', '')}"
    return headers.get("Origin", own) != own or headers.get("Sec-Fetch-Site", "none") not in ("none", "same-origin")
