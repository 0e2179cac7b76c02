"""Parses the URLs of the discovery sources in the setting `discovery.sources`.

| Source | Nodes that it finds |
|---|---|
| `tcp://HOST:PORT` | the node at that address, if there is one |
| `file:///PATH` | the addresses in a file, one on each line |
| `dns://NAME:PORT` | every address of a name (A and AAAA records) |
| `srv://NAME` | the hosts and ports in SRV records |
| `k8s://NAMESPACE?selector=LABELS` | the pods behind a Kubernetes service, or the pods with certain labels |
| `consul://HOST:PORT/SERVICE` | the instances of a service in Consul |
| a Consul source with `?of=sessions` | the nodes that have registered themselves in Consul under that name |
| `etcd://HOST:PORT/PREFIX` | the nodes that have registered in etcd; each node with this source registers itself |
| `gossip://ADDRESS:PORT` | the nodes of one network that announce themselves by multicast or broadcast |
"""

import dataclasses
import ipaddress
import re
import urllib.parse
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Final

from fdn.transports.endpoint import Endpoint
from fdn.transports.errors import EndpointInvalid
from fdn.values.addresses import parse_join
from fdn.values.text import unquote
from fdn.values.text_files import user_path

__all__ = ("DEFAULT_PORT", "KINDS", "Source", "parse_source")

DEFAULT_PORT: Final = 7400  # a node's base port, for an address without a port
# the options whose values are paths on this machine
_PATH_OPTIONS: Final = ("account", "ca", "key_file", "token_file")
# a node uses its base port and the next three
_PORT_MAX: Final = 65532
_SERVICE: Final = re.compile(r"[A-Za-z0-9_.-]{1,128}")
# The default host and port of each scheme. The multicast group has organisation-local scope (RFC 2365).
_DEFAULTS: Final = {"gossip": ("239.192.74.0", 7399), "consul": ("", 8500), "etcd": ("", 2379)}
_NAME: Final = re.compile(r"[A-Za-z0-9_][A-Za-z0-9_.-]*")
_NAME_CHARACTERS_MAX: Final = 253


@dataclass(frozen=True, slots=True)
class Source:
    """One parsed discovery source.

    Attributes:
        kind: One of `KINDS`, or "static" for the address of one node.
        host: The host of the URL; for "static", the whole address.
        port: The port of the URL, or the scheme's default; 0 without either.
        path: The path of the URL without its first slash; for a file, the whole path.
    """

    text: str
    kind: str
    host: str = ""
    port: int = 0
    path: str = ""
    options: Mapping[str, str] = dataclasses.field(default_factory=dict)

    def __str__(self) -> str:
        return self.text

    @property
    def is_loopback_only(self) -> bool:
        """Whether a gossip source is confined to this machine's loopback interface."""
        # without the option `interface`, the source's own address decides
        return ipaddress.ip_address(self.options.get("interface", self.host)).is_loopback

    @property
    def is_open_to_anyone(self) -> bool:
        """Whether any program that reaches this machine's ports can announce nodes to this source."""
        return self.kind == "gossip" and not self.options.get("key_file") and not self.is_loopback_only


def parse_source(text: str) -> Source:
    """Parse one entry of `discovery.sources`.

    Raises:
        ValueError: The entry is invalid. The message says what is expected.
    """
    text = unquote(text)
    scheme, separator, _ = text.lower().partition("://")
    if not separator or scheme in ("tcp", "ipc", "memory"):
        return Source(text, "static", parse_join(text))
    if scheme not in KINDS:
        raise ValueError(f'unknown kind "{scheme}://"; expected {", ".join(f"{kind}://" for kind in KINDS)} or tcp://')
    try:
        parts = urllib.parse.urlsplit(text)
        port = parts.port or 0
        if parts.port == 0:
            raise ValueError("port 0 cannot be dialled")
        options = dict(urllib.parse.parse_qsl(parts.query, keep_blank_values=True, strict_parsing=bool(parts.query)))
    except ValueError as error:
        raise ValueError(f"{error}; expected {_SYNTAXES[scheme].example}") from None
    options |= {name: user_path(options[name]) for name in _PATH_OPTIONS if name in options}
    source = Source(text, scheme, parts.hostname or "", port, urllib.parse.unquote(parts.path[1:]), options)
    syntax = _SYNTAXES[scheme]
    unknown = sorted(options.keys() - syntax.options.keys())
    if unknown:
        known = ", ".join(syntax.options) or "none"
        raise ValueError(f'{scheme}:// has no option "{unknown[0]}"; there are {known}')
    for name, value in options.items():
        if not syntax.options[name](value):
            raise ValueError(f'{name} = "{value}" is invalid; expected {syntax.example}')
    if scheme == "file":
        # the first segment of a relative path is parsed as the URL's host, so it is put back
        source = dataclasses.replace(source, host="", path=user_path(urllib.parse.unquote(parts.netloc + parts.path)))
    if scheme in _DEFAULTS:
        host, port = _DEFAULTS[scheme]
        source = dataclasses.replace(source, host=source.host or host, port=source.port or port)
    if not syntax.is_valid(source):
        raise ValueError(f"expected {syntax.example}")
    return source


@dataclass(frozen=True, slots=True)
class _SourceSyntax:
    """The syntax of one kind of source.

    Attributes:
        example: The expected form, for error messages.
        options: The allowed query parameters, each with the check of its value.
    """

    example: str
    is_valid: Callable[[Source], bool]
    options: Mapping[str, Callable[[str], bool]] = dataclasses.field(default_factory=dict)


def _is_name(text: str) -> bool:
    return len(text) <= _NAME_CHARACTERS_MAX and _NAME.fullmatch(text) is not None


def _is_address(text: str) -> bool:
    """Return whether `text` is ADDRESS:PORT with an IP address. A host name would itself need a resolver."""
    try:
        endpoint = Endpoint.parse(f"tcp://{text}")
    except EndpointInvalid:
        return False
    return not (endpoint.is_name or endpoint.is_wildcard) and endpoint.port > 0


def _is_port(text: str) -> bool:
    return text.isascii() and text.isdigit() and 0 < int(text[:6]) <= _PORT_MAX


def _is_http_url(text: str) -> bool:
    parts = urllib.parse.urlsplit(text)
    return parts.scheme in ("http", "https") and bool(parts.netloc) and not text.endswith("/")


def _is_ipv4(text: str) -> bool:
    try:
        ipaddress.IPv4Address(text)
    except ValueError:
        return False
    return True


# by scheme; `bool` as an option's check accepts any value that is not empty
_SYNTAXES: Final[Mapping[str, _SourceSyntax]] = {
    "file": _SourceSyntax("file:///PATH", lambda it: bool(it.path)),
    "dns": _SourceSyntax(
        "dns://NAME:PORT, or dns://NAME:PORT?resolver=ADDRESS:53",
        lambda it: _is_name(it.host) and it.port <= _PORT_MAX and not it.path,
        {"resolver": _is_address},
    ),
    "srv": _SourceSyntax(
        "srv://NAME without a port, as srv://_fdn._tcp.example.org; also resolver=ADDRESS:53, port=PORT and port=auto",
        lambda it: _is_name(it.host) and not it.port and not it.path,
        {"resolver": _is_address, "port": lambda text: text == "auto" or _is_port(text)},
    ),
    "k8s": _SourceSyntax(
        "k8s://NAMESPACE?selector=LABELS, as k8s://shop?selector=app=fdn; also port=, of=pods, api= and account=FOLDER",
        lambda it: (not it.host or _is_name(it.host)) and not it.port and not it.path and "selector" in it.options,
        {"selector": bool, "port": _is_port, "of": lambda text: text == "pods", "api": _is_http_url, "account": bool},
    ),
    "consul": _SourceSyntax(
        "consul://HOST:PORT/SERVICE; also token_file=, dc=, tag=, of=sessions, and ca=PATH for https",
        lambda it: bool(it.host and _SERVICE.fullmatch(it.path)),
        {"token_file": bool, "dc": bool, "tag": bool, "ca": bool, "of": lambda text: text == "sessions"},
    ),
    "etcd": _SourceSyntax(
        "etcd://HOST:PORT/PREFIX; also ca=PATH for https",
        lambda it: bool(it.host and it.path),
        {"ca": bool},
    ),
    "gossip": _SourceSyntax(
        "gossip://ADDRESS:PORT?key_file=PATH, where the address is IPv4; also interface=ADDRESS and ttl=1 to 255",
        lambda it: _is_ipv4(it.host) and not it.path,
        {
            "key_file": bool,
            "interface": _is_ipv4,
            "ttl": lambda text: text.isascii() and text.isdigit() and 0 < int(text) < 256,
        },
    ),
}
KINDS: Final = tuple(_SYNTAXES)
