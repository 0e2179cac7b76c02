"""What a real name server does not do on request; the rest is in `tests/integration/discovery`."""

from types import SimpleNamespace
from typing import Any

import dns.asyncresolver
import dns.resolver
import pytest

from fdn.discovery import dns as dns_module
from fdn.discovery.dns import Addresses, Services
from fdn.discovery.strategy import DiscoveryContext, LookFailed, LookupResult
from fdn.values.discovery_sources import parse_source
from tests.unit.fdn.discovery.around import AROUND
from tests.unit.fdn.harness import virtual

Answers = dict[tuple[str, str], Any]
V4, V6 = SimpleNamespace(address="10.0.0.1"), SimpleNamespace(address="fd00::1")


@pytest.fixture
def answers(monkeypatch: pytest.MonkeyPatch) -> Answers:
    """By name and kind: records, or an error to raise; no answer for all others."""
    held: Answers = {}

    async def resolve(self: object, name: str, kind: str, search: bool) -> Any:
        assert not search
        answer = held.get((name, kind), dns.resolver.NoAnswer)
        if isinstance(answer, list):
            return answer
        raise answer

    monkeypatch.setattr(dns.asyncresolver.Resolver, "resolve", resolve)
    return held


def addresses() -> Addresses:
    return Addresses(parse_source("dns://fdn.test?resolver=127.0.0.1:53"), AROUND)


@virtual
async def test_both_families_are_found(answers: Answers) -> None:
    # libcluster PR 68 and 24: IPv6 was left out.
    answers |= {("fdn.test", "A"): [V4], ("fdn.test", "AAAA"): [V6]}
    assert (await addresses().lookup()).nodes == {
        "tcp://10.0.0.1:7400": "A of fdn.test",
        "tcp://[fd00::1]:7400": "AAAA of fdn.test",
    }


@virtual
async def test_one_family_that_fails_leaves_the_other_and_misses_nobody(answers: Answers) -> None:
    answers |= {("fdn.test", "A"): [V4], ("fdn.test", "AAAA"): dns.resolver.NoNameservers()}
    found = await addresses().lookup()
    assert [*found.nodes] == ["tcp://10.0.0.1:7400"]
    assert not found.is_whole
    assert found.notes[0].startswith("AAAA of fdn.test: All nameservers failed")


@virtual
async def test_a_resolver_that_fails_is_an_error_and_a_name_that_is_missing_is_not(answers: Answers) -> None:
    assert await addresses().lookup() == LookupResult({})
    for family in ("A", "AAAA"):
        answers["fdn.test", family] = dns.resolver.NXDOMAIN()
    assert await addresses().lookup() == LookupResult({}, ("fdn.test does not exist",))
    for family in ("A", "AAAA"):
        answers["fdn.test", family] = dns.resolver.LifetimeTimeout(timeout=4.0, errors=[])
    with pytest.raises(LookFailed, match=r"^A of fdn.test: no answer from 127.0.0.1 within 4 s$"):
        await addresses().lookup()


@virtual
async def test_a_target_without_an_answer_is_not_marked_as_missing(answers: Answers) -> None:
    targets = [SimpleNamespace(target=f"n{number}.test.", port=7400 + number) for number in (1, 2)]
    answers |= {("_fdn._tcp.test", "SRV"): targets, ("n1.test", "A"): [V4]}
    for family in ("A", "AAAA"):
        answers["n2.test", family] = dns.resolver.NoNameservers()
    found = await Services(parse_source("srv://_fdn._tcp.test?resolver=127.0.0.1:53"), AROUND).lookup()
    assert found.nodes == {"tcp://10.0.0.1:7401": "SRV of _fdn._tcp.test: n1.test:7401"}
    assert not found.is_whole


@pytest.fixture
def resolv_conf(tmp_path, monkeypatch):
    path = tmp_path / "resolv.conf"
    monkeypatch.setattr(dns_module, "_RESOLV_CONF", path)
    return path


@pytest.mark.parametrize(("denied", "left"), [("AAAA", "tcp://10.0.0.1:7400"), ("A", "tcp://[fd00::1]:7400")])
@virtual
async def test_nxdomain_for_one_family_leaves_the_other_and_ends_the_search(answers, resolv_conf, denied, left):
    resolv_conf.write_text("search empty.test test wild.test\n")
    answers |= {
        (name, kind): [one] for name in ("fdn.test", "fdn.wild.test") for kind, one in (("A", V4), ("AAAA", V6))
    }
    answers["fdn.test", denied] = dns.resolver.NXDOMAIN()
    found = await Addresses(parse_source("dns://fdn"), AROUND).lookup()
    assert ([*found.nodes], found.is_whole) == ([left], True)


@pytest.mark.parametrize(("kind", "source"), [(Addresses, "dns://fdn.test"), (Services, "srv://fdn.test")])
@virtual
async def test_a_failing_search_domain_fails_the_lookup_only_if_no_other_has_the_name(
    answers, resolv_conf, kind, source
):
    resolv_conf.write_text("search broken.test\noptions ndots:5\n")
    answers |= {("fdn.test.broken.test", it): dns.resolver.NoNameservers() for it in ("A", "AAAA", "SRV")}
    strategy = kind(parse_source(source), AROUND)
    with pytest.raises(LookFailed, match=r"fdn\.test\.broken\.test"):
        await strategy.lookup()
    answers |= {("fdn.test", "A"): [V4], ("fdn.test", "SRV"): [SimpleNamespace(target="fdn.test.", port=7400)]}
    found = await strategy.lookup()
    assert ([*found.nodes], found.is_whole) == (["tcp://10.0.0.1:7400"], True)


@virtual
async def test_nxdomain_beside_a_failure_drops_no_known_node(answers):
    answers |= {("fdn.test", "A"): dns.resolver.NoNameservers(), ("fdn.test", "AAAA"): dns.resolver.NXDOMAIN()}
    assert not (await addresses().lookup()).is_whole


@virtual
async def test_every_poll_reads_resolv_conf(answers, resolv_conf):
    for family in ("A", "AAAA"):
        answers["fdn.test", family] = dns.resolver.LifetimeTimeout(timeout=4.0, errors=[])
    strategy = Addresses(parse_source("dns://fdn.test"), AROUND)
    for content, asked in (
        (None, "127.0.0.1"),
        (b"", "127.0.0.1"),
        (b"nameserver 127.0.0.2\nnameserver ::1 # vpn\n", "127.0.0.2, ::1"),
        (b"# caf\xe9\nnameserver oops\nsearch a..b\nnameserver\nnameserver 127.0.0.3\r\n", "127.0.0.3"),
    ):
        if content is not None:
            resolv_conf.write_bytes(content)
        with pytest.raises(LookFailed, match=f"no answer from {asked} within"):
            await strategy.lookup()


@pytest.mark.parametrize(
    ("option", "own", "ports"),
    [("", 1, [80, 7500]), ("?port=9000", 1, [9000]), ("?port=auto", 7500, [7500]), ("?port=auto", 1, [7400])],
)
@virtual
async def test_which_ports_of_a_target_are_dialled(answers, option, own, ports):
    answers["shop.test", "SRV"] = [SimpleNamespace(target="n1.test.", port=port) for port in (0, 80, 7500)]
    answers["n1.test", "A"] = [V4]
    found = await Services(
        parse_source(f"srv://shop.test{option}"), DiscoveryContext("", f"tcp://a:{own}", None)
    ).lookup()
    assert [*found.nodes] == [f"tcp://10.0.0.1:{port}" for port in ports]
