"""Converts each libcluster strategy, option by option, into discovery sources of fdn.

libcluster 3.5 names nodes as `base@host`, and finds their ports through a name daemon. fdn dials a host and port. If a
port is needed, the conversion uses 7400, the default base port of a node.
"""

import ipaddress
import math
import os
import urllib.parse
from collections.abc import Callable, Iterator, Mapping
from typing import Any, Final

from fdn.discovery.elixir_parser import ElixirExpression
from fdn.values.discovery_sources import DEFAULT_PORT
from fdn.values.text import trim
from fdn.values.units import parse_duration

__all__ = ("STRATEGIES", "LibclusterOptions")

_PORTS: Final = 4  # consecutive ports that one node uses
# The next three texts are reasons why an option is not needed.
_NO_NAMES: Final = "nodes are dialled by address, and say their names themselves"
_ALWAYS: Final = "fdn looks for as long as a node runs"
_WATCHED: Final = "changes are told as they happen"
_SECRET_FILE: Final = "gossip.secret"


class LibclusterOptions:
    """The options of one topology, and the verdicts that its converter records on them.

    Attributes:
        kept: For each kept option, its equivalent in fdn.
        needless: For each unneeded option, why nothing is lost without it.
        refused: For each refused option, why fdn cannot reproduce it.
        ignored: For each ignored option, why its value has no effect.
        missing: For each absent option that is required, why it is.
        intervals_s: The polling intervals that the options set.
        secrets: The required content of each key file, by path.
        why_not: The reason to report if the conversion yields no source.
    """

    def __init__(self, given: Mapping[str, Any]) -> None:
        self._given = given
        self.kept: dict[str, str] = {}
        self.needless: dict[str, str] = {}
        self.refused: dict[str, str] = {}
        self.ignored: dict[str, str] = {}
        self.missing: dict[str, str] = {}
        self.intervals_s: list[float] = []
        self.secrets: dict[str, str] = {}
        self.why_not = ""

    def __iter__(self) -> Iterator[tuple[str, Any]]:
        return iter(self._given.items())

    def keep(self, option: str, became: str) -> Any:
        """Mark an option as kept, and return its value; None if it is absent or is an expression."""
        value = self._given.get(option)
        self.kept[option] = became
        return None if isinstance(value, ElixirExpression) else value

    def require(self, option: str, became: str) -> str:
        """Return a required option's value. If it is missing, the result is empty and there is no source."""
        value = self.keep(option, became)
        if not value:
            self.why_not = f"{option} is not given as a value"
        return trim(str(value or ""))

    def drop(self, why: str, *options: str) -> None:
        """Mark options as not needed, for the reason `why`."""
        self.needless |= dict.fromkeys(options, why)

    def keep_poll_interval(self) -> None:
        """Convert the polling interval, which libcluster gives in milliseconds."""
        for option in ("polling_interval", "poll_interval"):
            interval = self.keep(option, "discovery.interval_s")
            text = trim(str(interval))
            try:
                # A bare number is in milliseconds, but `parse_duration` reads it as seconds.
                interval_s = parse_duration(text) / (1 if text[-1:].isalpha() else 1000)
            except ValueError:
                interval_s = 0.0
            if 0 < interval_s < math.inf:
                self.intervals_s.append(interval_s)
            else:
                # An absent option lands here too. That is harmless, because only the given options are reported.
                self.ignored[option] = "expected milliseconds above 0, such as 5000"


def _epmd(options: LibclusterOptions) -> list[str]:
    hosts = options.keep("hosts", "an address each, with the base ports of nodes that share a host counted from 7400")
    options.drop(_ALWAYS, "timeout")
    ports: dict[str, int] = {}
    sources = []
    for node in hosts if isinstance(hosts, list) else ():
        if isinstance(node, ElixirExpression) or "#{" in str(node):
            options.kept.pop("hosts", None)
            options.refused["hosts"] = f"{node} is code, and only values are read"
            continue
        host = trim(str(node).partition("@")[2] or str(node))
        # The first node of a host gets the default port, and each further node the next block of ports.
        ports[host] = port = ports.get(host, DEFAULT_PORT - _PORTS) + _PORTS
        sources.append(_address(host, port))
    options.why_not = "hosts names no node"
    return sources


def _local_epmd(options: LibclusterOptions) -> list[str]:
    return ["gossip://?interface=127.0.0.1"]


def _erlang_hosts(options: LibclusterOptions) -> list[str]:
    options.drop(_ALWAYS, "timeout")
    return ["file://.hosts.erlang"]


def _gossip(options: LibclusterOptions) -> list[str]:
    # The fallbacks for the port and the group are libcluster's defaults.
    port = options.keep("port", "the port of the source") or 45892
    group = _ipv4(options.keep("multicast_addr", "the address of the source") or "233.252.1.32")
    broadcasts = str(options.keep("broadcast_only", f"{group} as the address")).lower() in ("true", "yes", "1")
    if broadcasts and _is_multicast(group):
        group = "255.255.255.255"
        options.kept["broadcast_only"] = f"{group} as the address"
        del options.kept["multicast_addr"]
        options.drop("a multicast group is not a broadcast address", "multicast_addr")
    query = {}
    for option in ("if_addr", "multicast_if"):
        address = _ipv4(options.keep(option, "interface=") or "0.0.0.0")
        if address != "0.0.0.0":
            query["interface"] = address
        else:
            options.kept[option] = "no interface="
    ttl = options.keep("multicast_ttl", "ttl=")
    if ttl not in (None, 1):
        query["ttl"] = str(ttl)
    secret = options.keep(
        "secret", f"key_file={_SECRET_FILE}: write it there, and chmod 600; it has 16 characters or more"
    )
    if secret:
        query["key_file"] = _SECRET_FILE
        options.secrets[_SECRET_FILE] = str(secret)
    else:
        options.missing["secret"] = (
            "without a secret, any host can make nodes dial any address: share one (?key_file=PATH), or set insecure "
            "= true"
        )
    return [_source("gossip", f"{group}:{port}", query)]


def _kubernetes(options: LibclusterOptions) -> list[str]:
    selector = options.require("kubernetes_selector", "selector=")
    namespace = options.keep("kubernetes_namespace", "the namespace of the source") or ""
    query = {"selector": selector}
    if options.keep("kubernetes_ip_lookup_mode", "of=pods, or the endpoints of services by default") == "pods":
        query["of"] = "pods"
    master = options.keep("kubernetes_master", "api=")
    if master and master != "kubernetes.default.svc":
        query["api"] = f"https://{str(master).removeprefix('https://').rstrip('/')}"
    account = options.keep("kubernetes_service_account_path", "account=")
    if account and account != "/var/run/secrets/kubernetes.io/serviceaccount":
        query["account"] = str(account)
    options.drop(_NO_NAMES, "kubernetes_node_basename", "mode", "kubernetes_service_name", "kubernetes_cluster_name")
    options.drop(_WATCHED, "polling_interval", "kubernetes_use_cached_resources")
    return [_source("k8s", str(namespace), query)] if selector else []


def _kubernetes_dns(options: LibclusterOptions) -> list[str]:
    service = options.require("service", "the name of the source")
    options.drop(_NO_NAMES, "application_name")
    return _by_name(options, service)


def _kubernetes_srv(options: LibclusterOptions) -> list[str]:
    service = options.require("service", "the name of the source; each pod is dialled on one base port")
    namespace = options.require("namespace", "part of the name of the source")
    options.drop(_NO_NAMES, "application_name")
    _resolve(options)
    domain = trim(os.environ.get("CLUSTER_DOMAIN", "")) or "cluster.local."
    return [f"srv://{service}.{namespace}.svc.{domain}?port=auto"] if service and namespace else []


def _dns_poll(options: LibclusterOptions) -> list[str]:
    query = options.require("query", "the name of the source")
    options.drop(_NO_NAMES, "node_basename")
    return _by_name(options, query)


def _rancher(options: LibclusterOptions) -> list[str]:
    options.why_not = "the metadata service of Rancher 1 is not asked: use dns:// or k8s://"
    options.refused |= dict.fromkeys(("node_basename", "polling_interval"), "there is no source for it")
    return []


STRATEGIES: Final[Mapping[str, Callable[[LibclusterOptions], list[str]]]] = {
    "Cluster.Strategy.Epmd": _epmd,
    "Cluster.Strategy.LocalEpmd": _local_epmd,
    "Cluster.Strategy.ErlangHosts": _erlang_hosts,
    "Cluster.Strategy.Gossip": _gossip,
    "Cluster.Strategy.Kubernetes": _kubernetes,
    "Cluster.Strategy.Kubernetes.DNS": _kubernetes_dns,
    "Cluster.Strategy.Kubernetes.DNSSRV": _kubernetes_srv,
    "Cluster.Strategy.DNSPoll": _dns_poll,
    "Cluster.Strategy.Rancher": _rancher,
}


def _by_name(options: LibclusterOptions, name: str) -> list[str]:
    _resolve(options)
    return [f"dns://{name}:{DEFAULT_PORT}"] if name else []


def _resolve(options: LibclusterOptions) -> None:
    """Record the verdicts on the options that all DNS strategies share: the polling interval and `resolver`."""
    options.keep_poll_interval()
    options.refused["resolver"] = "functions are not called: name a server with ?resolver=ADDRESS:PORT"


def _address(host: str, port: int) -> str:
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def _ipv4(value: Any) -> str:
    """Return an address as text. Elixir may write it as a tuple, such as `{127, 0, 0, 1}`."""
    return ".".join(map(str, value)) if isinstance(value, tuple | list) else str(value)


def _is_multicast(address: str) -> bool:
    try:
        return ipaddress.ip_address(address).is_multicast
    except ValueError:
        return False  # the source's parser reports it


def _source(kind: str, where: str, query: Mapping[str, str]) -> str:
    options = urllib.parse.urlencode(query, quote_via=urllib.parse.quote, safe="=/:.()") if query else ""
    return f"{kind}://{where}{'?' if options else ''}{options}"
