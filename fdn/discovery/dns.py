"""`dns://NAME:PORT` and `srv://NAME`: the nodes that a name stands for, looked up again and again.

Both families of addresses are asked for, always. Many resolvers fail on AAAA alone, so one of them is enough; who may
be behind the other is not missed then. A name that does not exist is an answer, nobody; a resolver that fails is none.
"""

import asyncio
from collections.abc import Iterable
from typing import Any, ClassVar, Final

import dns.asyncresolver
import dns.exception
import dns.resolver

from fdn.discovery.strategy import Found, LookFailed, Surroundings
from fdn.sources import DEFAULT_PORT, Source
from fdn.transports.endpoint import Endpoint

__all__ = ("Addresses", "Services")

_TIMEOUT_S: Final = 4.0
_FAMILIES: Final = ("A", "AAAA")


class Addresses:
    """Every address of a name, on one port."""

    waits: ClassVar[bool] = False

    def __init__(self, source: Source, around: Surroundings) -> None:
        self._resolver = _resolver(source)
        self._name = source.host
        self._port = source.port or DEFAULT_PORT

    async def look(self) -> Found:
        """See `fdn.discovery.strategy.Strategy`."""
        host = await _resolve(self._resolver, self._name)
        nodes = {_endpoint(address, self._port): f"{family} of {self._name}" for address, family in host.addresses}
        return Found(nodes, host.notes, is_whole=host.is_whole)

    async def close(self) -> None:
        """See `fdn.discovery.strategy.Strategy`."""


class Services:
    """The hosts and ports that SRV records name (RFC 2782); all of them, whatever their priorities."""

    waits: ClassVar[bool] = False

    def __init__(self, source: Source, around: Surroundings) -> None:
        self._resolver = _resolver(source)
        self._name = source.host

    async def look(self) -> Found:
        """See `fdn.discovery.strategy.Strategy`."""
        try:
            records = await _ask(self._resolver, self._name, "SRV")
        except dns.resolver.NXDOMAIN:
            return Found({}, (f"{self._name} does not exist",))
        targets = [(str(record.target).rstrip("."), int(record.port)) for record in records]
        hosts = await asyncio.gather(*(_try_to_resolve(self._resolver, name) for name, _ in targets))
        nodes = {
            _endpoint(address, port): f"SRV of {self._name}: {name}:{port}"
            for (name, port), host in zip(targets, hosts, strict=True)
            for address, _ in host.addresses
        }
        notes = tuple(note for host in hosts for note in host.notes)
        return Found(nodes, notes, is_whole=all(host.is_whole for host in hosts))

    async def close(self) -> None:
        """See `fdn.discovery.strategy.Strategy`."""


class _Host:
    """What is known of one name: each address with its family."""

    def __init__(self, addresses: Iterable[tuple[str, str]] = (), notes: Iterable[str] = (), is_whole: bool = True):
        self.addresses = tuple(addresses)
        self.notes = tuple(notes)
        self.is_whole = is_whole


async def _try_to_resolve(resolver: dns.asyncresolver.Resolver, name: str) -> _Host:
    try:
        return await _resolve(resolver, name)
    except LookFailed as error:
        return _Host(notes=(str(error),), is_whole=False)


async def _resolve(resolver: dns.asyncresolver.Resolver, name: str) -> _Host:
    """Every address of a name.

    Raises:
        LookFailed: Neither family has answered.
    """
    answers = await asyncio.gather(*(_ask(resolver, name, family) for family in _FAMILIES), return_exceptions=True)
    addresses: list[tuple[str, str]] = []
    failures: list[LookFailed] = []
    for family, answer in zip(_FAMILIES, answers, strict=True):
        if isinstance(answer, dns.resolver.NXDOMAIN):
            return _Host(notes=(f"{name} does not exist",))
        if isinstance(answer, LookFailed):
            failures.append(answer)
        elif isinstance(answer, BaseException):
            raise answer
        else:
            addresses += ((str(record.address), family) for record in answer)
    if len(failures) == len(_FAMILIES):
        raise failures[0]
    return _Host(addresses, map(str, failures), not failures)


async def _ask(resolver: dns.asyncresolver.Resolver, name: str, kind: str) -> list[Any]:
    """The records of one kind; none if the name has no such record.

    Raises:
        NXDOMAIN: There is no such name.
        LookFailed: There is no answer.
    """
    try:
        return [*await resolver.resolve(name, kind, search=True)]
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
    """The one that the source names, or the system's.

    Raises:
        LookFailed: The system has none.
    """
    named = source.options.get("resolver")
    try:
        resolver = dns.asyncresolver.Resolver(configure=named is None)
    except dns.resolver.NoResolverConfiguration as error:
        raise LookFailed(f"this machine has no resolver: {error}; name one: {source}?resolver=ADDRESS:53") from error
    if named is not None:
        at = Endpoint.parse(f"tcp://{named}")
        resolver.nameservers = [at.host]
        resolver.port = at.port
    resolver.lifetime = _TIMEOUT_S
    return resolver


def _endpoint(address: str, port: int) -> str:
    return str(Endpoint("tcp", address, port))
