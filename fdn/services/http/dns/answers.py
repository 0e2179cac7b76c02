"""Builds the answer to one DNS query about services. Pure.

| name | type | |
|---|---|---|
| `SERVICE.service.fdn.` | A, AAAA | the hosts of its instances |
| `SERVICE.service.fdn.`, `_SERVICE._tcp.service.fdn.` | SRV | their hosts and ports, RFC 2782; weights are theirs |
| `HEX.addr.fdn.` | A, AAAA | the address that HEX writes down, because an SRV record names no address |

Instances that take no work, or that their checks call critical, are left out. Those that are well come in any order;
the others only when there is no better one, or in SRV with a worse priority. A name that does not exist is denied with
the zone's SOA (RFC 2308), for as short a time as everything else is true.

By UDP as many records come as fit; if there are more, the answer is marked as cut, and a client that wants all asks by
TCP.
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

UDP_BYTES_MAX: Final = 1232  # fits every path without fragments, as resolvers have agreed on
_UDP_BYTES_LEAST: Final = 512
_TCP_BYTES_MAX: Final = 65_535
_RECORDS_MAX: Final = 256  # of one kind in an answer; a random choice of more
_HEAD_BYTES: Final = 64  # the header, the type and class that were asked, and EDNS with room for an option
_TTL_S: Final = 1
_ZONE: Final = dns.name.from_text("fdn.")
_ADDRESSES: Final = {4: dns.rdatatype.A, 6: dns.rdatatype.AAAA}
_Address = ipaddress.IPv4Address | ipaddress.IPv6Address
_Resolved = Mapping[str, Sequence[str]] | None
_Records = tuple[dns.rdatatype.RdataType, Iterable[dns.rdata.Rdata]]


class Unintelligible(Exception):
    """This is no question."""


class UnresolvedHosts(Exception):
    """The answer is a CNAME and needs the addresses of one of `hosts`: a forwarder does not follow it."""

    def __init__(self, hosts: Sequence[str]) -> None:
        super().__init__(hosts)
        self.hosts = hosts


class DnsZone:
    """The DNS zone `fdn.`, answered from the catalog.

    Args:
        catalog: What there is.
        rng: For the order of records.
    """

    def __init__(self, catalog: Catalog, rng: random.Random) -> None:
        self._catalog = catalog
        self._rng = rng
        self._parts: frozenset[str] = frozenset()  # of which at least one name is the end
        self._known_at = -1

    def answer(self, question: bytes, *, udp: bool, resolved: _Resolved = None) -> bytes:
        """The answer to what came by UDP, where a large one is cut and marked, or by TCP.

        Args:
            question: The query in wire format.
            udp: Whether the query came by UDP.
            resolved: IP addresses by host name, or None before any lookup.

        Raises:
            Unintelligible: It is no question, so it gets no answer.
            UnresolvedHosts: Call again with `resolved`.
        """
        try:
            query = dns.message.from_wire(question)
        except (dns.exception.DNSException, ValueError) as error:
            raise Unintelligible(f"{type(error).__name__}: {error}") from error
        if query.flags & dns.flags.QR:
            raise Unintelligible("an answer")
        response = dns.message.make_response(query, our_payload=UDP_BYTES_MAX)
        size = min(max(query.payload, _UDP_BYTES_LEAST), UDP_BYTES_MAX) if udp else _TCP_BYTES_MAX
        response.set_rcode(self._fill(response, size, resolved))
        return response.to_wire(max_size=size, prefer_truncation=True)

    def _fill(self, response: dns.message.Message, size: int, resolved: _Resolved) -> dns.rcode.Rcode:
        if response.opcode() != dns.opcode.QUERY:
            return dns.rcode.NOTIMP
        if len(response.question) != 1:
            return dns.rcode.FORMERR
        asked = response.question[0]
        if asked.rdclass != dns.rdataclass.IN or not asked.name.is_subdomain(_ZONE):
            return dns.rcode.REFUSED
        self._learn_names()
        response.flags |= dns.flags.AA
        labels = [label.decode("latin-1").lower() for label in asked.name.relativize(_ZONE).labels]
        found = self._records(labels, asked.rdtype, resolved)
        if found is None:
            response.authority.append(dns.rrset.from_rdata(_ZONE, _TTL_S, self._soa()))
            return dns.rcode.NOERROR if self._exists(labels) else dns.rcode.NXDOMAIN
        kind, records = found
        fitting, is_cut = _fitting(records, size - _HEAD_BYTES - len(asked.name.to_wire() or b""))
        if is_cut:
            response.flags |= dns.flags.TC
        response.answer.append(dns.rrset.from_rdata_list(asked.name, _TTL_S, fitting))
        if kind == dns.rdatatype.SRV:
            response.additional.extend(_glue(fitting))
        elif kind == dns.rdatatype.CNAME:
            response.answer.extend(_followed(fitting[0].to_text(), asked.rdtype, resolved or {}))
        return dns.rcode.NOERROR

    def _records(self, labels: Sequence[str], kind: dns.rdatatype.RdataType, resolved: _Resolved) -> _Records | None:
        """The records that a name has of one kind, if any, the best first; each is made when it is its turn."""
        match [*labels]:
            case [] if kind == dns.rdatatype.SOA:
                return kind, [self._soa()]
            case [] if kind == dns.rdatatype.NS:
                return kind, [dns.rdata.from_text(dns.rdataclass.IN, kind, "ns.fdn.")]
            case [written, "addr"]:
                address = _address_of(written)
                wanted = address is not None and _ADDRESSES[address.version] == kind
                return (kind, [_host(address)]) if address is not None and wanted else None
            case [*name, "service"]:
                entries = self._entries(name)
                if kind == dns.rdatatype.SRV:
                    return (kind, map(_srv, entries)) if entries else None
                return _hosts(entries, kind, resolved) if kind in _ADDRESSES.values() else None
        return None

    def _entries(self, name: Sequence[str]) -> list[CatalogEntry]:
        """Those of a service that take work, the best first, and equals in any order."""
        service = _service(name)
        known = [entry for entry in self._catalog.entries(service) if entry.health is not Health.CRITICAL]
        chosen = self._rng.sample(known, min(len(known), _RECORDS_MAX))
        return sorted(chosen, key=lambda entry: entry.health is not Health.PASSING)

    def _learn_names(self) -> None:
        """Names may come in other letters than they have (RFC 4343), and a denial must not look at all of them."""
        if self._catalog.names_index == self._known_at:
            return
        self._known_at = self._catalog.names_index
        parts = {""}
        for name in map(str.lower, self._catalog.services()):
            while name not in parts:
                parts.add(name)
                name = name.partition(".")[2]
        self._parts = frozenset(parts)

    def _exists(self, labels: Sequence[str]) -> bool:
        """Whether there is this name, or one below it: to deny it would deny those, too (RFC 8020)."""
        match [*labels]:
            case [] | ["service" | "addr"]:
                return True
            case [written, "addr"]:
                return _address_of(written) is not None
            case [*name, "service"]:
                return _service(name) in self._parts
        return False

    def _soa(self) -> dns.rdata.Rdata:
        serial = self._catalog.index & 0xFFFFFFFF
        text = f"ns.fdn. hostmaster.fdn. {serial} 60 60 600 {_TTL_S}"
        return dns.rdata.from_text(dns.rdataclass.IN, dns.rdatatype.SOA, text)


def _service(name: Sequence[str]) -> str:
    """The service that is meant, also as `_SERVICE._tcp`."""
    if name and name[-1] == "_tcp":
        return ".".join(name[:-1]).removeprefix("_")
    return ".".join(name)


def _fitting(records: Iterable[dns.rdata.Rdata], room: int) -> tuple[list[dns.rdata.Rdata], bool]:
    """As many of them as there is room for, the first in any case; and whether there are more."""
    fitting: list[dns.rdata.Rdata] = []
    for record in records:
        room -= 12 + len(record.to_wire() or b"")  # a pointer to the name, type, class, time, length
        if fitting and room < 0:
            return fitting, True
        fitting.append(record)
    return fitting, False


def _hosts(entries: Sequence[CatalogEntry], kind: dns.rdatatype.RdataType, resolved: _Resolved) -> _Records | None:
    """The addresses of the best; a name instead if none of them has an address at all."""
    best = [entry for entry in entries if entry.health is entries[0].health]
    addresses = [address for address in (_parsed(entry.host) for entry in best) if address is not None]
    if best and not addresses:
        hosts = [*dict.fromkeys(entry.host for entry in best)]
        if resolved is None:
            raise UnresolvedHosts(hosts)
        name = _absolute(next((host for host in hosts if host in resolved), hosts[0]))
        return dns.rdatatype.CNAME, [dns.rdata.from_text(dns.rdataclass.IN, dns.rdatatype.CNAME, name)]
    fitting = dict.fromkeys(address for address in addresses if _ADDRESSES[address.version] == kind)
    return (kind, map(_host, fitting)) if fitting else None


def _followed(
    target: str, kind: dns.rdatatype.RdataType, resolved: Mapping[str, Sequence[str]]
) -> list[dns.rrset.RRset]:
    """The address records of a CNAME's target."""
    found = (
        _parsed(text.partition("%")[0]) for host in resolved if _absolute(host) == target for text in resolved[host]
    )
    records = [_host(address) for address in found if address is not None and _ADDRESSES[address.version] == kind]
    return [dns.rrset.from_rdata_list(target, _TTL_S, records)] if records else []


def _host(address: _Address) -> dns.rdata.Rdata:
    if address.version == 4:
        return _record(dns.rdtypes.IN.A.A, dns.rdatatype.A, str(address))
    return _record(dns.rdtypes.IN.AAAA.AAAA, dns.rdatatype.AAAA, str(address))


def _srv(entry: CatalogEntry) -> dns.rdata.Rdata:
    address = _parsed(entry.host)
    if address is None:
        target = dns.name.from_text(_absolute(entry.host))
    else:
        target = dns.name.Name((address.packed.hex().encode(), b"addr", *_ZONE.labels))
    priority = 1 if entry.health is Health.PASSING else 2
    return _record(dns.rdtypes.IN.SRV.SRV, dns.rdatatype.SRV, priority, entry.instance.weight, entry.port, target)


def _record(kind: Any, code: dns.rdatatype.RdataType, *fields: object) -> dns.rdata.Rdata:
    """Made by its own class, because to have a text read for each takes most of the time of an answer."""
    made: dns.rdata.Rdata = kind(dns.rdataclass.IN, code, *fields)
    return made


def _glue(services: Sequence[dns.rdata.Rdata]) -> Iterator[dns.rrset.RRset]:
    """Return the glue records: the addresses of the SRV targets, which save the client another query."""
    for target in dict.fromkeys(record.target for record in services if isinstance(record, dns.rdtypes.IN.SRV.SRV)):
        address = _address_of(target.labels[0].decode("latin-1")) if target.is_subdomain(_ZONE) else None
        if address is not None:
            yield dns.rrset.from_rdata(target, _TTL_S, _host(address))


def _parsed(host: str) -> _Address | None:
    try:
        return ipaddress.ip_address(host)
    except ValueError:
        return None


def _address_of(written: str) -> _Address | None:
    """The address behind 8 or 32 hexadecimal digits."""
    try:
        packed = bytes.fromhex(written) if len(written) in (8, 32) else b""
        return ipaddress.ip_address(packed) if packed else None
    except ValueError:
        return None


def _absolute(host: str) -> str:
    return host if host.endswith(".") else f"{host}."
