"""`Settings`: the top-level settings of a node, and all their sections.

An instance is validated at its construction, and is immutable. The comment above each field is its documentation for
users.
"""

import dataclasses
import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any, ClassVar, Final

from fdn.errors import ConfigError
from fdn.parts import PARTS, resolve
from fdn.settings.cluster import (
    ConsensusSettings,
    DiscoverySettings,
    LinkSettings,
    OverlaySettings,
    RegistrySettings,
    RelaySettings,
    ReplicaSettings,
)
from fdn.settings.federation import FederationSettings, checked_links
from fdn.settings.fields import Seconds, duration, one_of, within
from fdn.settings.messages import (
    BlobSettings,
    CallSettings,
    DataSettings,
    DeliverySettings,
    EventSettings,
    SharedSettings,
)
from fdn.settings.policy import Policy
from fdn.settings.section import Section
from fdn.settings.streams import StreamSettings, checked_streams
from fdn.settings.validation import check_section
from fdn.settings.workers import WorkerSettings
from fdn.transports.channel import Channel
from fdn.values.addresses import Bind, parse_advertise, parse_bind, parse_join, parse_listen
from fdn.values.text import split_list
from fdn.warnings import checked_ids

__all__ = (
    "TABLES",
    "FactSettings",
    "LogSettings",
    "Settings",
    "kernel_fields",
    "part_fields",
    "part_sections",
    "setting_fields",
    "value_of",
)

_SERVICE: Final = r"[A-Za-z0-9_-]+(\.[A-Za-z0-9_-]+)*"
# Sections with a table for each name: [services.NAME].
TABLES: Final[Mapping[str, type[Policy] | type[FederationSettings] | type[StreamSettings]]] = {
    "services": Policy,
    "federation": FederationSettings,
    "streams": StreamSettings,
}

# Equals "full-mesh", the published default. It is a separate object, so `is` distinguishes it from an explicit
# "full-mesh".
_TOPOLOGY_UNSET = b"full-mesh".decode()


@dataclass(frozen=True, slots=True, kw_only=True, eq=False, repr=False)
class FactSettings(Section):
    """`facts`: the stream of what changed (members, links, leader) that programs may follow."""

    KEY: ClassVar[str] = "facts"

    # Facts that one slow reader may leave unread; past it the oldest are dropped and counted.
    queue_max: int = within(1024, 1, 1_000_000)

    def __post_init__(self) -> None:
        check_section(self, self.KEY)


@dataclass(frozen=True, slots=True, kw_only=True, eq=False, repr=False)
class LogSettings(Section):
    """`log`: what `fdn node run` writes to standard error. The library itself only logs through `logging`."""

    KEY: ClassVar[str] = "log"

    # The least severe level that is written. Debug writes a line per connection and per probe that failed.
    level: str = one_of("info", "debug", "warning", "error")

    # Log format: readable text, or one JSON object per line.
    format: str = one_of("console", "json")

    def __post_init__(self) -> None:
        check_section(self, self.KEY)


@dataclass(frozen=True, slots=True, kw_only=True, eq=False, repr=False)
class Settings(Section):
    """Every setting of one node."""

    KEY: ClassVar[str] = ""

    # The node's name: 1 to 64 characters of a-z 0-9 . _ -. Empty generates a name from the host name and 32 random
    # bits.
    name: str = ""

    # The cluster's name: 1 to 64 characters of a-z 0-9 . _ -. Only nodes with equal cluster names connect.
    cluster: str = "fdn"

    # Base address: the four channels listen on this port and the three above. Port 0 takes four ephemeral ports; a
    # trailing `+` takes the first group of four that is free, from this port upwards. IPv6 goes in brackets. By
    # default, `fdn run` and `fdn node run` take "tcp://127.0.0.1:7400+".
    bind: str = "tcp://127.0.0.1:0"

    # The address that peers dial, if it differs from `bind` (NAT, containers). Give a host to keep the bound ports, or
    # a map of all channels: "coordination=tcp://H:P,gossip=tcp://H:P,data=tcp://H:P,events=tcp://H:P".
    advertise: str = ""

    # Base addresses of seed nodes; one reachable seed is enough. "host:port" means tcp.
    join: tuple[str, ...] = ()

    # Seconds that a start may take to reach one of `join`. Higher lets whole clusters start in any order. On an
    # overloaded machine, a start waits up to 120 s for a seed that has answered.
    join_timeout_s: Seconds = duration(10.0, 0.1, 86400.0)

    # Number of nodes, each with this value, that must meet before consensus starts. More nodes may share the value.
    # Address lists in `join`, names with several addresses and discovery need it. With 0, the node that joins no other
    # node bootstraps consensus on its first use.
    expect: int = within(0, 0, 64)

    # The directory that keeps this node's identity and its stored data across restarts. Each node needs its own.
    # ":temp:" is a new folder that is removed when the node stops. If empty, an embedded node has no disk, and the
    # commands and `App.run` use a folder below ./fdn-data/.
    data_dir: str = ""

    # Whether this node leaves all state to the other members. It never votes, and holds no copy of the Raft log, a
    # stream, a partition or leaderless data. It still runs services, tasks and actors. It ignores `expect`.
    stateless: bool = False

    # This node's secret key, from `fdn keys issue`. With a key, all channels are encrypted, and only peers in the
    # adjacent file `authorized` may connect. Empty uses no keys.
    key_file: str = ""

    # The audit log, which records refused peers and changes of authorisation; `fdn audit` reads it. It needs
    # `key_file`. Empty disables the log.
    audit_file: str = ""

    # Allow a node without keys to listen beyond loopback. Any program that reaches its ports then has all rights of a
    # member.
    insecure: bool = False

    # Address of the read-only HTTP listener, such as "127.0.0.1:7480". It serves health checks, and the service catalog
    # for Consul clients and Prometheus. A trailing `+` takes the next free port. Empty disables HTTP.
    http: str = ""

    # Address of the DNS listener, such as "127.0.0.1:7453". It resolves names such as `web.service.fdn`. A trailing `+`
    # takes the next free port. Empty disables DNS.
    dns: str = ""

    # Let `http` and `dns` serve the catalog beyond loopback. They check no keys, so any program can list the services
    # and their addresses. `insecure` also allows this. The health checks need neither.
    open_catalog: bool = False

    # Timings of the failure detector. A faster one (`local`) finds a dead machine sooner, and suspects one that is
    # merely busy; a slower one (`wan`) tolerates long and lossy paths. Empty takes `local` on loopback, `lan`
    # elsewhere.
    preset: str = one_of("", "local", "lan", "wan")

    # Seconds that a leaving node has to finish its work in progress. Higher loses less work, and stops later.
    drain_timeout_s: Seconds = duration(10.0, 0.0, 86400.0)

    # Seconds that a node has to stop after draining. It then closes its sockets regardless.
    stop_timeout_s: Seconds = duration(5.0, 0.1, 3600.0)

    # This node's role in the cluster.
    role: str = one_of("member")

    # Labels of this node that all members see: "zone=eu", or a bare "server".
    tags: tuple[str, ...] = ()

    # The overlay topology; set one value on all nodes. Unset, or with "auto", the cluster begins as a full mesh, and
    # changes to HyParView above `overlay.mesh_members_max` members. An explicit "full-mesh" links all members at every
    # size, and suits tens of nodes. "hyparview" gives each member a few links, and suits thousands. "client-server"
    # links clients to servers. "static" uses `overlay.links`. In every topology, any member can call any other.
    # `fdn topology set` changes a running cluster.
    topology: str = one_of(_TOPOLOGY_UNSET, "hyparview", "client-server", "static", "auto")

    # Refuse a request that would cause a warning, where that warning allows it. No present warning does, because fdn
    # always refuses unusable input.
    strict: bool = False

    # The ids of warnings to turn off. An id that names no warning is allowed.
    warnings_off: tuple[str, ...] = ()

    links: LinkSettings = dataclasses.field(default_factory=LinkSettings)
    data: DataSettings = dataclasses.field(default_factory=DataSettings)
    calls: CallSettings = dataclasses.field(default_factory=CallSettings)
    events: EventSettings = dataclasses.field(default_factory=EventSettings)
    delivery: DeliverySettings = dataclasses.field(default_factory=DeliverySettings)
    blobs: BlobSettings = dataclasses.field(default_factory=BlobSettings)
    shared: SharedSettings = dataclasses.field(default_factory=SharedSettings)
    discovery: DiscoverySettings = dataclasses.field(default_factory=DiscoverySettings)
    overlay: OverlaySettings = dataclasses.field(default_factory=OverlaySettings)
    relay: RelaySettings = dataclasses.field(default_factory=RelaySettings)
    consensus: ConsensusSettings = dataclasses.field(default_factory=ConsensusSettings)
    replicas: ReplicaSettings = dataclasses.field(default_factory=ReplicaSettings)
    registry: RegistrySettings = dataclasses.field(default_factory=RegistrySettings)
    facts: FactSettings = dataclasses.field(default_factory=FactSettings)
    log: LogSettings = dataclasses.field(default_factory=LogSettings)

    # Call policies by service name; "*" applies to all other services.
    services: Mapping[str, Policy] = dataclasses.field(default_factory=dict)

    # Links to other clusters, by their local names.
    federation: Mapping[str, FederationSettings] = dataclasses.field(default_factory=dict)

    # Durable streams by name.
    streams: Mapping[str, StreamSettings] = dataclasses.field(default_factory=dict)

    # The sections that entries of `fdn.parts` add, by part name. `section` reads one, with its defaults.
    parts: Mapping[str, Any] = dataclasses.field(default_factory=dict)

    workers: WorkerSettings = dataclasses.field(default_factory=WorkerSettings)

    def __post_init__(self) -> None:
        if isinstance(self.join, str):
            raise ConfigError(
                f'join = "{self.join}" is a string', hint=f'write a list: join = ["{self.join}"]', key="join"
            )
        object.__setattr__(self, "join", tuple(self.join))
        object.__setattr__(self, "tags", _tags(self.tags))
        object.__setattr__(self, "services", _policies(self.services))
        object.__setattr__(self, "federation", checked_links(self.federation, self.cluster))
        object.__setattr__(self, "streams", checked_streams(self.streams))
        object.__setattr__(self, "parts", _checked_sections(self.parts))
        object.__setattr__(self, "warnings_off", checked_ids(self.warnings_off))
        check_section(self, self.KEY, (*TABLES, "parts"))
        object.__setattr__(self, "join", tuple(parse_join(address) for address in self.join))
        if self.stateless:
            object.__setattr__(self, "expect", 0)  # so that all nodes can share one settings file
            if self.consensus.witness:
                raise ConfigError(
                    "stateless = true and consensus.witness = true: a witness votes, and a stateless node does not",
                    hint="keep one of the two settings",
                    key="stateless",
                )
        bind = self.bind_address
        if not (bind.base.is_loopback or self.key_file or self.insecure):
            raise ConfigError(
                f'bind = "{self.bind}" can be reached from other machines, and this node has no keys',
                hint="give it a key_file (`fdn keys issue`), bind to 127.0.0.1, or accept the risk: --insecure",
                key="bind",
            )
        if self.audit_file and not self.key_file:
            raise ConfigError(
                f'audit_file = "{self.audit_file}": without keys every peer is accepted, and there is nothing to write',
                hint="name a key_file too, or leave audit_file out",
                key="audit_file",
            )
        if self.dns and not (parse_listen(self.dns).base.is_loopback or self.open_catalog or self.insecure):
            raise ConfigError(
                f'dns = "{self.dns}" can be reached from other machines, and checks no keys',
                hint="use 127.0.0.1, or make the service catalog public: open_catalog = true",
                key="dns",
            )
        for text in self.discovery.sources:
            from fdn.values.discovery_sources import parse_source

            if (source := parse_source(text)).is_open_to_anyone and not self.insecure:
                raise ConfigError(
                    f'discovery.sources: "{source}" lets any host on the network make this node dial any address',
                    hint="share a secret (?key_file=PATH, the same on every node), or accept it: --insecure",
                    key="discovery.sources",
                )
        if bind.base.is_wildcard and not self.advertise:
            raise ConfigError(
                f'bind = "{self.bind}" stands for every address of this machine, which peers cannot dial',
                hint='set the address that peers dial: advertise = "HOST"',
                key="bind",
            )

    def section(self, part: str) -> Any:
        """Return the section that a part adds, or its defaults if none was given."""
        return self.parts[part] if part in self.parts else resolve(part_sections()[part])()

    @property
    def tag_map(self) -> dict[str, str]:
        """The `tags` setting as a dict. A tag without `=` has an empty value."""
        return {key: value for key, _, value in (tag.partition("=") for tag in self.tags)}

    @property
    def bind_address(self) -> Bind:
        """The parsed `bind` setting."""
        return parse_bind(self.bind)

    @property
    def advertise_address(self) -> str | dict[Channel, str]:
        """The parsed `advertise` setting: a host, an endpoint for each channel, or empty."""
        return parse_advertise(self.advertise) if self.advertise else ""

    @property
    def adapts_topology(self) -> bool:
        """Whether the cluster may choose its topology by its size: `topology` is unset or "auto"."""
        return self.topology is _TOPOLOGY_UNSET or self.topology == "auto"

    @property
    def joins(self) -> bool:
        """Whether the node has seeds or discovery configured."""
        return bool(self.join) or self.discovery.looks

    @property
    def pace(self) -> str:
        """The failure detector's preset that is in force: `local`, `lan` or `wan`."""
        return self.preset or ("local" if self.bind_address.base.is_loopback else "lan")


def part_sections() -> dict[str, str]:
    """Return the sections that parts add: the part's name to a `module:Class` reference. Imports nothing."""
    return {part.name: entry for part in PARTS for entry in part.settings if ":" in entry}


def setting_fields() -> Iterator[tuple[str, dataclasses.Field[Any]]]:
    """Yield each setting's full key (`data.credit_bytes`) and field, in order. It imports every part's section.

    The sections in `TABLES` are left out.
    """
    yield from kernel_fields()
    for name in part_sections():
        yield from part_fields(name)


def kernel_fields() -> Iterator[tuple[str, dataclasses.Field[Any]]]:
    """Yield the full key and the field of each setting that `Settings` itself declares, outside `TABLES`."""
    for field in dataclasses.fields(Settings):
        if field.name in (*TABLES, "parts"):
            continue
        if dataclasses.is_dataclass(field.type):
            for inner in dataclasses.fields(field.type):
                yield f"{field.name}.{inner.name}", inner
        else:
            yield field.name, field


def part_fields(section: str) -> Iterator[tuple[str, dataclasses.Field[Any]]]:
    """Import the section that a part adds, and yield the full key and the field of each of its settings."""
    for field in dataclasses.fields(resolve(part_sections()[section])):
        yield f"{section}.{field.name}", field


def value_of(settings: "Settings", key: str) -> Any:
    """Return the value of a setting by its full key. A name without its own table gets the option's default."""
    section, _, rest = key.partition(".")
    if section in TABLES:
        name, _, option = rest.rpartition(".")
        return getattr(getattr(settings, section).get(name, TABLES[section]()), option)
    if section in part_sections():
        return getattr(settings.section(section), rest)
    value: Any = settings
    for part in key.split("."):
        value = getattr(value, part)
    return value


def _tags(given: Any) -> tuple[str, ...]:
    """Return tags as `KEY=VALUE` or `KEY`, also from a dict or from one text with commas."""
    if isinstance(given, Mapping):
        return tuple(key if it is True or it in (None, "") else f"{key}={it}" for key, it in given.items())
    return tuple(split_list(given) if isinstance(given, str) else given)


def _policies(services: object) -> dict[str, Policy]:
    if not isinstance(services, Mapping):
        raise ConfigError(f"services = {services!r}: expected a map of names to fdn.Policy", key="services")
    for name, policy in services.items():
        if name != "*" and not (isinstance(name, str) and re.fullmatch(_SERVICE, name)):
            raise ConfigError(f'services: {name!r} is neither a service name nor "*"', key="services")
        if not isinstance(policy, Policy):
            raise ConfigError(f"services.{name} = {policy!r}: expected an fdn.Policy", key="services")
    return dict(services)


def _checked_sections(sections: object) -> dict[str, Any]:
    if not isinstance(sections, Mapping):
        raise ConfigError(f"parts = {sections!r}: expected a map of part names to sections", key="parts")
    sections = dict(sections)
    for name, section in sections.items():
        reference = part_sections().get(name)
        if reference is None:
            raise ConfigError(f"parts: no part adds a section {name!r}", key="parts")
        if isinstance(section, Mapping):
            known = [field.name for field in dataclasses.fields(resolve(reference))]
            if unknown := [key for key in section if key not in known]:
                raise ConfigError(
                    f"{name} has no setting {unknown[0]!r}", hint=f"there are {', '.join(known)}", key=name
                )
            section = sections[name] = resolve(reference)(**section)
        if not isinstance(section, resolve(reference)):
            raise ConfigError(f"{name} = {section!r}: expected a {reference.partition(':')[2]}", key=name)
        check_section(section, name)
    return sections
