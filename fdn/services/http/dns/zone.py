"""The DNS zone `fdn.`: it builds the response to one query from the service catalog. Pure.

| name | type | records |
|---|---|---|
| `SERVICE.service.fdn.` | A, AAAA | the hosts of the service's instances |
| `SERVICE.service.fdn.`, `_SERVICE._tcp.service.fdn.` | SRV | the instances' hosts, ports and weights (RFC 2782) |
| `HEX.addr.fdn.` | A, AAAA | the address that HEX encodes, because an SRV target must be a name |

Instances that take no work, or whose health is critical, are left out. Passing instances come in random order.
Instances with a warning appear in SRV with a lower priority, and in A or AAAA only if none is passing. A negative
response carries the zone's SOA (RFC 2308), with the same short TTL as every record.

A UDP response has as many records as fit. If there are more, it has the TC flag, and the client can retry over TCP.
"""

import ipaddress
import random
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, Final

import dns.exception
import dns.flags
import dns.message
import dns.name
import dns.opcode
import dns.rcode
import dns.rdata
import dns.rdataclass
import dns.rdatatype
import dns.rdtypes.IN.A
import dns.rdtypes.IN.AAAA
import dns.rdtypes.IN.SRV
import dns.rrset

from fdn.registry.instance import Health
from fdn.services.http.catalog import Catalog, CatalogEntry

__all__ = ("UDP_BYTES_MAX", "DnsZone", "Unintelligible", "UnresolvedHosts")

UDP_BYTES_MAX: Final = 1232  # the size that resolvers have agreed on, because it avoids fragmentation
_UDP_BYTES_MIN: Final = 512
_TCP_BYTES_MAX: Final = 65_535
_RECORDS_MAX: Final = 256  # per response; a larger set is sampled at random
_HEAD_BYTES: Final = 64  # the header, the question's type and class, and EDNS with space for one option
_TTL_S: Final = 1
_ZONE: Final = dns.name.from_text("fdn.")
_ADDRESSES: Final = {4: dns.rdatatype.A, 6: dns.rdatatype.AAAA}
_Address = ipaddress.IPv4Address | ipaddress.IPv6Address
# IP addresses by host name; None before the lookup, and empty if no host has resolved
_Resolved = Mapping[str, Sequence[str]] | None
_Records = tuple[dns.rdatatype.RdataType, Iterable[dns.rdata.Rdata]]


class Unintelligible(Exception):
    """The bytes are not a DNS query."""


class UnresolvedHosts(Exception):
    """The response is a CNAME, and must include the addresses of one of `hosts`: a forwarder does not follow it."""

    def __init__(self, hosts: Sequence[str]) -> None:
        super().__init__(hosts)
        self.hosts = hosts


class DnsZone:
    """The DNS zone `fdn.`, answered from the catalog."""

    def __init__(self, catalog: Catalog, rng: random.Random) -> None:
        self._catalog = catalog
        self._rng = rng
        # every service name in lower case, and each of its dotted suffixes
        self._name_suffixes: frozenset[str] = frozenset()
        self._names_index = -1

    def answer(self, question: bytes, *, udp: bool, resolved: _Resolved = None) -> bytes:
        """Return the response to a query, in wire format. A large UDP response is truncated, and has the TC flag.

        Args:
            resolved: IP addresses by host name, or None before any lookup.

        Raises:
            Unintelligible: The bytes are not a query, and get no response.
            UnresolvedHosts: The caller must resolve one of the hosts, and call again with `resolved`.
        """
        try:
            query = dns.message.from_wire(question)
        except (dns.exception.DNSException, ValueError) as error:
            raise Unintelligible(f"{type(error).__name__}: {error}") from error
        # The QR flag marks a response.
        if query.flags & dns.flags.QR:
            raise Unintelligible("an answer")
        response = dns.message.make_response(query, our_payload=UDP_BYTES_MAX)
        size = min(max(query.payload, _UDP_BYTES_MIN), UDP_BYTES_MAX) if udp else _TCP_BYTES_MAX
        response.set_rcode(self._fill(response, size, resolved))
        return response.to_wire(max_size=size, prefer_truncation=True)

    def _fill(self, response: dns.message.Message, size: int, resolved: _Resolved) -> dns.rcode.Rcode:
        """Add the records for the question to `response`, within `size` bytes, and return the response code."""
        if response.opcode() != dns.opcode.QUERY:
            return dns.rcode.NOTIMP
        if len(response.question) != 1:
            return dns.rcode.FORMERR
        question = response.question[0]
        if question.rdclass != dns.rdataclass.IN or not question.name.is_subdomain(_ZONE):
            return dns.rcode.REFUSED
        self._refresh_names()
        response.flags |= dns.flags.AA
        labels = [label.decode("latin-1").lower() for label in question.name.relativize(_ZONE).labels]
        found = self._records(labels, question.rdtype, resolved)
        if found is None:
            response.authority.append(dns.rrset.from_rdata(_ZONE, _TTL_S, self._soa()))
            return dns.rcode.NOERROR if self._exists(labels) else dns.rcode.NXDOMAIN
        kind, records = found
        fitting, is_truncated = _fitting(records, size - _HEAD_BYTES - len(question.name.to_wire() or b""))
        if is_truncated:
            response.flags |= dns.flags.TC
        response.answer.append(dns.rrset.from_rdata_list(question.name, _TTL_S, fitting))
        if kind == dns.rdatatype.SRV:
            response.additional.extend(_glue(fitting))
        elif kind == dns.rdatatype.CNAME:
            response.answer.extend(_cname_addresses(fitting[0].to_text(), question.rdtype, resolved or {}))
        return dns.rcode.NOERROR

    def _records(self, labels: Sequence[str], kind: dns.rdatatype.RdataType, resolved: _Resolved) -> _Records | None:
        """Return the type and the records of a name, best first, or None if it has none. Records are built lazily."""
        match [*labels]:
            case [] if kind == dns.rdatatype.SOA:
                return kind, [self._soa()]
            case [] if kind == dns.rdatatype.NS:
                return kind, [dns.rdata.from_text(dns.rdataclass.IN, kind, "ns.fdn.")]
            case [digits, "addr"]:
                address = _address_of(digits)
                wanted = address is not None and _ADDRESSES[address.version] == kind
                return (kind, [_host(address)]) if address is not None and wanted else None
            case [*name, "service"]:
                entries = self._entries(name)
                if kind == dns.rdatatype.SRV:
                    return (kind, map(_srv, entries)) if entries else None
                return _hosts(entries, kind, resolved) if kind in _ADDRESSES.values() else None
        return None

    def _entries(self, name: Sequence[str]) -> list[CatalogEntry]:
        """Return a service's entries that are not critical: passing ones first, and otherwise in random order."""
        service = _service(name)
        known = [entry for entry in self._catalog.entries(service) if entry.health is not Health.CRITICAL]
        chosen = self._rng.sample(known, min(len(known), _RECORDS_MAX))
        return sorted(chosen, key=lambda entry: entry.health is not Health.PASSING)

    def _refresh_names(self) -> None:
        """Rebuild the set of service names and their suffixes, if the catalog's names have changed.

        Names are case-insensitive (RFC 4343). The set saves a negative response from scanning all services.
        """
        if self._catalog.names_index == self._names_index:
            return
        self._names_index = self._catalog.names_index
        # The empty suffix ends the loop below.
        suffixes = {""}
        for name in map(str.lower, self._catalog.services()):
            while name not in suffixes:
                suffixes.add(name)
                name = name.partition(".")[2]
        self._name_suffixes = frozenset(suffixes)

    def _exists(self, labels: Sequence[str]) -> bool:
        """Return whether this name, or a name below it, exists. NXDOMAIN would deny the names below too (RFC 8020)."""
        match [*labels]:
            case [] | ["service" | "addr"]:
                return True
            case [digits, "addr"]:
                return _address_of(digits) is not None
            case [*name, "service"]:
                return _service(name) in self._name_suffixes
        return False

    def _soa(self) -> dns.rdata.Rdata:
        serial = self._catalog.index & 0xFFFFFFFF
        # After the serial come refresh, retry, expire, and the TTL of negative responses, all in seconds.
        text = f"ns.fdn. hostmaster.fdn. {serial} 60 60 600 {_TTL_S}"
        return dns.rdata.from_text(dns.rdataclass.IN, dns.rdatatype.SOA, text)


def _service(name: Sequence[str]) -> str:
    """Return the service name that the labels spell, either plainly or as `_SERVICE._tcp`."""
    if name and name[-1] == "_tcp":
        return ".".join(name[:-1]).removeprefix("_")
    return ".".join(name)


def _fitting(records: Iterable[dns.rdata.Rdata], bytes_left: int) -> tuple[list[dns.rdata.Rdata], bool]:
    """Return the records that fit into `bytes_left` bytes, at least one, and whether any were left out."""
    fitting: list[dns.rdata.Rdata] = []
    for record in records:
        # 12 bytes: a name pointer, the type, the class, the TTL and the length
        bytes_left -= 12 + len(record.to_wire() or b"")
        if fitting and bytes_left < 0:
            return fitting, True
        fitting.append(record)
    return fitting, False


def _hosts(entries: Sequence[CatalogEntry], kind: dns.rdatatype.RdataType, resolved: _Resolved) -> _Records | None:
    """Return the address records of the healthiest entries, or a CNAME if all of those have only host names."""
    # `entries` has the healthiest first.
    best = [entry for entry in entries if entry.health is entries[0].health]
    addresses = [address for address in (_parse_address(entry.host) for entry in best) if address is not None]
    if best and not addresses:
        hosts = [*dict.fromkeys(entry.host for entry in best)]
        if resolved is None:
            raise UnresolvedHosts(hosts)
        name = _absolute(next((host for host in hosts if host in resolved), hosts[0]))
        return dns.rdatatype.CNAME, [dns.rdata.from_text(dns.rdataclass.IN, dns.rdatatype.CNAME, name)]
    fitting = dict.fromkeys(address for address in addresses if _ADDRESSES[address.version] == kind)
    return (kind, map(_host, fitting)) if fitting else None


def _cname_addresses(
    target: str, kind: dns.rdatatype.RdataType, resolved: Mapping[str, Sequence[str]]
) -> list[dns.rrset.RRset]:
    """Return the address records of a CNAME's target."""
    found = (
        # An IPv6 address may end with `%` and a zone id, which a record cannot hold.
        _parse_address(text.partition("%")[0])
        for host in resolved
        if _absolute(host) == target
        for text in resolved[host]
    )
    records = [_host(address) for address in found if address is not None and _ADDRESSES[address.version] == kind]
    return [dns.rrset.from_rdata_list(target, _TTL_S, records)] if records else []


def _host(address: _Address) -> dns.rdata.Rdata:
    if address.version == 4:
        return _record(dns.rdtypes.IN.A.A, dns.rdatatype.A, str(address))
    return _record(dns.rdtypes.IN.AAAA.AAAA, dns.rdatatype.AAAA, str(address))


def _srv(entry: CatalogEntry) -> dns.rdata.Rdata:
    address = _parse_address(entry.host)
    if address is None:
        target = dns.name.from_text(_absolute(entry.host))
    else:
        target = dns.name.Name((address.packed.hex().encode(), b"addr", *_ZONE.labels))
    priority = 1 if entry.health is Health.PASSING else 2
    return _record(dns.rdtypes.IN.SRV.SRV, dns.rdatatype.SRV, priority, entry.instance.weight, entry.port, target)


def _record(kind: Any, code: dns.rdatatype.RdataType, *fields: object) -> dns.rdata.Rdata:
    """Build a record through its class. Parsing each record from text would take most of a response's time."""
    made: dns.rdata.Rdata = kind(dns.rdataclass.IN, code, *fields)
    return made


def _glue(services: Sequence[dns.rdata.Rdata]) -> Iterator[dns.rrset.RRset]:
    """Return the glue records: the addresses of the SRV targets, which save the client another query."""
    for target in dict.fromkeys(record.target for record in services if isinstance(record, dns.rdtypes.IN.SRV.SRV)):
        address = _address_of(target.labels[0].decode("latin-1")) if target.is_subdomain(_ZONE) else None
        if address is not None:
            yield dns.rrset.from_rdata(target, _TTL_S, _host(address))


def _parse_address(host: str) -> _Address | None:
    try:
        return ipaddress.ip_address(host)
    except ValueError:
        return None


def _address_of(digits: str) -> _Address | None:
    """Return the address that 8 or 32 hexadecimal digits encode, or None."""
    try:
        packed = bytes.fromhex(digits) if len(digits) in (8, 32) else b""
        return ipaddress.ip_address(packed) if packed else None
    except ValueError:
        return None


def _absolute(host: str) -> str:
    return host if host.endswith(".") else f"{host}."
