"""The sources `dns://NAME:PORT` and `srv://NAME`: the addresses behind a DNS name, which is polled.

Every lookup queries both address families, and one answer is enough: some servers fail or deny AAAA alone (RFC 4074). A
name that does not exist is an empty result. A failing resolver is an error.
"""

import asyncio
import contextlib
import io
from dataclasses import dataclass
from pathlib import Path
from typing import Any, ClassVar, Final

import dns.asyncresolver
import dns.exception
import dns.inet
import dns.resolver

from fdn.discovery.strategy import DiscoveryContext, LookFailed, LookupResult
from fdn.transports.endpoint import Endpoint
from fdn.values.discovery_sources import DEFAULT_PORT, Source

__all__ = ("Addresses", "Services")

_TIMEOUT_S: Final = 4.0
_FAMILIES: Final = ("A", "AAAA")
_RESOLV_CONF: Final = Path("/etc/resolv.conf")


class Addresses:
    """The discovery strategy for A and AAAA records: every address of a name, on one port."""

    is_watching: ClassVar[bool] = False

    def __init__(self, source: Source, context: DiscoveryContext) -> None:
        self._source = source
        self._name = source.host
        self._port = source.port or DEFAULT_PORT

    async def lookup(self) -> LookupResult:
        """Resolve the name, and return its addresses."""
        host = await _search(_resolver(self._source), self._name)
        nodes = {_endpoint(address, self._port): f"{family} of {self._name}" for address, family in host.addresses}
        return LookupResult(nodes, host.notes, is_whole=host.is_whole)

    async def close(self) -> None:
        """Do nothing: no resolver is kept between lookups."""


class Services:
    """The discovery strategy for SRV records (RFC 2782): all their hosts and ports, whatever their priorities."""

    is_watching: ClassVar[bool] = False

    def __init__(self, source: Source, context: DiscoveryContext) -> None:
        self._source = source
        self._name = source.host
        self._own_port = Endpoint.parse(context.endpoint).port if context.endpoint else 0

    async def lookup(self) -> LookupResult:
        """Resolve the SRV records and their targets, and return the addresses."""
        resolver = _resolver(self._source)
        records, failures = None, []
        for candidate in _candidates(resolver, self._name):
            try:
                if records := await _query(resolver, candidate, "SRV"):
                    break
            except dns.resolver.NXDOMAIN:
                continue
            except LookFailed as error:
                failures.append(error)
        if failures and not records:
            raise failures[0]
        if records is None:
            return LookupResult({}, (f"{self._name} does not exist",))
        targets: dict[str, set[int]] = {}
        for record in records:
            targets.setdefault(str(record.target).rstrip("."), set()).add(int(record.port))
        # The target "." lost its dot above, so its key is the empty string.
        notes = [f'{self._name} has the target ".": the service is not available'] if targets.pop("", None) else []
        hosts = await asyncio.gather(*(_try_to_resolve(resolver, name) for name in targets))
        nodes: dict[str, str] = {}
        for (name, ports), host in zip(targets.items(), hosts, strict=True):
            notes += host.notes
            for port in self._base_ports(ports):
                how = f"SRV of {self._name}: {name}:{port}"
                if port:
                    nodes |= {_endpoint(address, port): how for address, _ in host.addresses}
                else:
                    notes.append(f"{how} cannot be dialled; add ?port={DEFAULT_PORT}")
        return LookupResult(nodes, tuple(notes), is_whole=all(host.is_whole for host in hosts))

    async def close(self) -> None:
        """Do nothing: no resolver is kept between lookups."""

    def _base_ports(self, listed: set[int]) -> list[int]:
        """Return the ports to dial on one target: the listed ones, or the port that the option `port` selects."""
        wanted = self._source.options.get("port")
        # `auto` takes this node's own port if the target lists it, and otherwise the default port.
        if wanted == "auto":
            return [self._own_port if self._own_port in listed - {0} else DEFAULT_PORT]
        return [int(wanted)] if wanted else sorted(listed)


@dataclass(frozen=True, slots=True)
class _Host:
    """The addresses of one name, each with its record type. `is_whole` is false if a query failed."""

    addresses: tuple[tuple[str, str], ...] = ()
    notes: tuple[str, ...] = ()
    is_whole: bool = True


def _candidates(resolver: dns.asyncresolver.Resolver, name: str) -> list[str]:
    """Return the full names to try for `name`, in the search order of resolv.conf(5)."""
    if name.endswith("."):
        return [name]
    domains = (str(domain).rstrip(".") for domain in resolver.search or [resolver.domain])
    searched = [f"{name}.{domain}" for domain in domains if domain]
    dots_min = 1 if resolver.ndots is None else resolver.ndots
    return [name, *searched] if name.count(".") >= dots_min else [*searched, name]


async def _search(resolver: dns.asyncresolver.Resolver, name: str) -> _Host:
    """Resolve the first candidate that has an address. A search per family could mix the addresses of two names.

    Raises:
        LookFailed: No candidate has an address, and the queries of one failed.
    """
    empty, failures = {}, []
    for candidate in _candidates(resolver, name):
        try:
            empty[candidate] = host = await _resolve(resolver, candidate)
        except LookFailed as error:
            failures.append(error)
            continue
        if host.addresses:
            return host
    if failures:
        raise failures[0]
    # No candidate has an address. Prefer a result with a failed query, so that the caller does not take the name for
    # empty.
    return next((host for host in empty.values() if not host.is_whole), empty[name])


async def _try_to_resolve(resolver: dns.asyncresolver.Resolver, name: str) -> _Host:
    try:
        return await _resolve(resolver, name)
    except LookFailed as error:
        return _Host(notes=(str(error),), is_whole=False)


async def _resolve(resolver: dns.asyncresolver.Resolver, name: str) -> _Host:
    """Resolve every address of a full name.

    Raises:
        LookFailed: The queries of both families failed.
    """
    answers = await asyncio.gather(*(_query(resolver, name, family) for family in _FAMILIES), return_exceptions=True)
    if all(isinstance(answer, dns.resolver.NXDOMAIN) for answer in answers):
        return _Host(notes=(f"{name} does not exist",))
    addresses: list[tuple[str, str]] = []
    failures: list[LookFailed] = []
    for family, answer in zip(_FAMILIES, answers, strict=True):
        if isinstance(answer, dns.resolver.NXDOMAIN):
            continue
        if isinstance(answer, LookFailed):
            failures.append(answer)
        elif isinstance(answer, BaseException):
            raise answer
        else:
            addresses += ((str(record.address), family) for record in answer)
    if len(failures) == len(_FAMILIES):
        raise failures[0]
    return _Host(tuple(addresses), tuple(map(str, failures)), not failures)


async def _query(resolver: dns.asyncresolver.Resolver, name: str, kind: str) -> list[Any]:
    """Return the records of one type; an empty list if the name has none.

    Raises:
        NXDOMAIN: There is no such name.
        LookFailed: The query failed or timed out.
    """
    try:
        return [*await resolver.resolve(name, kind, search=False)]
    except dns.resolver.NoAnswer:
        return []
    except dns.resolver.NXDOMAIN:
        raise
    except dns.resolver.LifetimeTimeout as error:
        servers = ", ".join(map(str, resolver.nameservers))
        raise LookFailed(f"{kind} of {name}: no answer from {servers} within {_TIMEOUT_S:g} s") from error
    except dns.exception.DNSException as error:
        raise LookFailed(f"{kind} of {name}: {error}") from error


def _resolver(source: Source) -> dns.asyncresolver.Resolver:
    """Return the resolver that the source names, or else one with the system's current configuration."""
    named = source.options.get("resolver")
    resolver = dns.asyncresolver.Resolver(configure=False)
    if named is None:
        _configure(resolver)
    else:
        at = Endpoint.parse(f"tcp://{named}")
        resolver.nameservers = [at.host]
        resolver.port = at.port
    resolver.lifetime = _TIMEOUT_S
    return resolver


def _configure(resolver: dns.asyncresolver.Resolver) -> None:
    """Apply resolv.conf. Like the C library, skip bad lines and default to the name server of this machine."""
    try:
        lines = _RESOLV_CONF.read_text(encoding="utf-8", errors="replace").splitlines()
    except OSError:
        lines = []
    servers = []
    for line in lines:
        match line.replace(";", "#").partition("#")[0].split():
            case ["nameserver", address, *_]:
                if dns.inet.is_address(address):
                    servers.append(address)
            case words:
                # dnspython applies the line, then complains that it has no server
                with contextlib.suppress(dns.exception.DNSException):
                    resolver.read_resolv_conf(io.StringIO(" ".join(words)))
    resolver.nameservers = servers or ["127.0.0.1"]


def _endpoint(address: str, port: int) -> str:
    return str(Endpoint("tcp", address, port))
