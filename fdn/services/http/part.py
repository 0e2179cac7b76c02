"""The part that serves HTTP and DNS. Each library is imported only if the settings name an address for it."""

import logging
import random
import zlib
from typing import TYPE_CHECKING, Any, Final

from fdn.errors import ConfigError, Denied
from fdn.parts import PartOf
from fdn.registry.service import Registry
from fdn.runtime.membership.view import View
from fdn.runtime.parts.part import Part
from fdn.runtime.stats import OutsideStats
from fdn.services.http.catalog import Catalog
from fdn.services.http.ports import open_first_free
from fdn.transports.endpoint import Endpoint

if TYPE_CHECKING:
    from fdn.assembly.kernel import Kernel
    from fdn.services.http.dns.server import DnsService
    from fdn.services.http.service import HttpService

__all__ = ("HttpDns",)

_log = logging.getLogger(__name__)
_PROBES: Final = ("/livez", "/readyz")


class HttpDns(Part):
    """The node's HTTP and DNS listeners."""

    def __init__(self, kernel: "Kernel", declared: PartOf) -> None:
        super().__init__(kernel, declared)
        self._registry: Registry = kernel.node.registry
        self._settings = kernel.settings
        self._loop = kernel.loop
        self._catalog = Catalog(self._registry, int(kernel.wall() * 1000))
        self._http: HttpService | None = None
        self._dns: DnsService | None = None
        self._has_started = False
        names = " ".join(sorted(app.name for app in kernel.node._apps))
        self._apps_digest = zlib.crc32(names.encode(errors="replace")).to_bytes(4) if names else b""

    @property
    def http(self) -> str:
        return "" if self._http is None else self._http.address

    @property
    def dns(self) -> str:
        return "" if self._dns is None else self._dns.address

    async def start(self) -> None:
        """Listen at the addresses in the settings.

        Raises:
            Conflict: A port is taken.
            ConfigError: A library that is needed is not installed.
        """
        kernel = self.kernel
        node, node_id, seed = kernel.identity.name, kernel.identity.node, kernel.rng.getrandbits(64)
        address = Endpoint.parse(kernel.node.endpoint).host
        try:
            if self._settings.http:
                from fdn.services.http.consul import ConsulApi
                from fdn.services.http.service import HttpService

                consul = ConsulApi(self._catalog, self._settings.cluster, node, node_id, address)
                self._http = HttpService(self._registry, self._catalog, consul, self._loop, kernel.load)
                await open_first_free(self._http.open, self._settings.http)
                _log.info("node %s answers HTTP at %s", node, self.http, extra={"node": node_id})
            if self._settings.dns:
                from fdn.services.http.dns.server import DnsService
                from fdn.services.http.dns.zone import DnsZone

                self._dns = DnsService(self._catalog, DnsZone(self._catalog, random.Random(seed)), self._loop)
                await open_first_free(self._dns.open, self._settings.dns)
                _log.info("node %s answers DNS at %s", node, self.dns, extra={"node": node_id})
        except ModuleNotFoundError as error:
            key = "http" if self._http is None and self._settings.http else "dns"
            raise ConfigError(
                f"{key} needs {error.name}, which is not installed",
                hint="install it with the clone's extra: pip install '/path/to/the/clone[http]'",
                key=key,
            ) from error

    def on_ready(self) -> None:
        """Tell the members that this node has started its apps."""
        self._has_started = True
        if self._apps_digest and self._http is not None:
            self.publish_record(self._apps_digest)

    async def close(self) -> None:
        """Close both listeners. Idempotent."""
        for service in (self._http, self._dns):
            if service is not None:
                await service.close()

    async def handle_http(self, route: str, request: Any) -> Any:
        """Serve one of this part's routes."""
        assert self._http is not None
        if route not in _PROBES and not (
            self._http.is_loopback or self._settings.open_catalog or self._settings.insecure
        ):
            raise Denied("the catalog is closed beyond loopback", hint="set open_catalog = true to make it public")
        if route == "/readyz":
            from fdn.services.http.service import readyz

            return await readyz(self.kernel, self._lags_behind_member)
        return await self._http.handle_http(route, request)

    def _lags_behind_member(self) -> bool:
        """Return whether this node has yet to start its apps, and a member has started the same apps."""
        return not self._has_started and self._apps_digest in self.records(self.kernel.view()).values()

    def on_view(self, view: View) -> None:
        """Wake the blocking queries: the registry may have changed."""
        if self._http is not None:
            self._http.on_change()

    def stats(self) -> OutsideStats:
        """Return the counters of both listeners."""
        http, dns = self._http, self._dns
        return OutsideStats(
            http_requests=0 if http is None else http.requests,
            http_refused=0 if http is None else http.refused,
            http_waiting=0 if http is None else http.waiting,
            dns_answered=0 if dns is None else dns.answered,
            dns_dropped=0 if dns is None else dns.dropped,
        )
