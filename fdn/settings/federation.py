"""The settings of a gateway's link to another cluster: `[federation.NAME]`."""

import dataclasses
import re
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, ClassVar, Final

from fdn.errors import ConfigError
from fdn.settings.fields import Seconds, check_field, duration, read_field
from fdn.settings.section import Section
from fdn.values.addresses import parse_join

__all__ = ("FederationSettings", "check_link_value", "checked_links")

_CLUSTER: Final = r"[a-z0-9._-]{1,64}"
_LINK: Final = r"[a-z0-9_-]{1,32}"  # no dots, because it is the first token of the imported services' names
_LINKS_MAX: Final = 64
_PATTERN: Final = r"(([^\s.*>]+|\*)\.)*([^\s.*>]+|\*|>)"
_PATTERNS: Final = ("exports", "imports", "events")


@dataclass(frozen=True, slots=True, kw_only=True, eq=False, repr=False)
class FederationSettings(Section):
    """`federation.NAME`: a link to another cluster, which is called NAME here. A node that has one is a gateway.

    Raises:
        ConfigError: A value is invalid.
    """

    KEY: ClassVar[str] = "federation.NAME"

    # The remote cluster's own name. Empty means NAME.
    cluster: str = ""

    # Base addresses of the remote cluster's gateways; one reachable gateway is enough. If empty, the remote cluster
    # dials, and its connections carry calls in both directions.
    gateways: tuple[str, ...] = ()

    # A secret client key for a remote cluster that uses keys. That cluster's permissions (`fdn acl`) decide which calls
    # are allowed.
    key_file: str = ""

    # Services exported to the remote cluster, as names or patterns: "math", "orders.>".
    exports: tuple[str, ...] = ()

    # Services imported from the remote cluster, as remote names or patterns.
    imports: tuple[str, ...] = (">",)

    # Whether imported services keep their remote names; callers then prefer local instances. If false, they are named
    # NAME.service.
    same_names: bool = False

    # Subjects or patterns whose events are also published in the remote cluster.
    events: tuple[str, ...] = ()

    # Whether third clusters may see the services behind this link and send traffic through it.
    transit: bool = False

    # Seconds between checks of the link. Lower detects a failed link and new remote services sooner.
    check_interval_s: Seconds = duration(1.0, 0.05, 3600.0)

    def __post_init__(self) -> None:
        for field in dataclasses.fields(self):
            value = getattr(self, field.name)
            key = f"{self.KEY}.{field.name}"
            try:
                object.__setattr__(self, field.name, value := read_field(field, value))
                check_field(key, field, value)
                check_link_value(field.name, value)
            except ValueError as error:
                raise ConfigError(f"{key} = {value!r}: {error}", key=key) from None
        object.__setattr__(self, "gateways", tuple(parse_join(address) for address in self.gateways))


def checked_links(links: object, cluster: str) -> dict[str, FederationSettings]:
    """Validate and return the federation links of a node in `cluster`, by the remote clusters' local names.

    Raises:
        ConfigError: A name or link is invalid, a link points at `cluster` itself, or two links point at one cluster.
    """
    if not isinstance(links, Mapping) or len(links) > _LINKS_MAX:
        raise ConfigError(f"federation: expected at most {_LINKS_MAX} links by name", key="federation")
    known = set()
    for name, link in links.items():
        key = f"federation.{name}"
        if not isinstance(link, FederationSettings):
            raise ConfigError(f"{key} = {link!r}: expected a FederationSettings", key=key)
        if not isinstance(name, str) or not re.fullmatch(_LINK, name) or name == "fdn":
            raise ConfigError(f"{key}: expected a name of 1 to 32 characters of a-z 0-9 _ -, and not fdn", key=key)
        remote_cluster = link.cluster or name
        if remote_cluster == cluster:
            raise ConfigError(
                f'{key}: this cluster is itself called "{remote_cluster}"',
                hint="clusters that are linked need names of their own: set `cluster`",
                key=key,
            )
        if remote_cluster in known:
            raise ConfigError(
                f'{key}: there are two links to "{remote_cluster}"', hint="name all gateways in one", key=key
            )
        known.add(remote_cluster)
    return dict(links)


def check_link_value(name: str, value: Any) -> None:
    """Validate the syntax of the link's setting `name`. The caller has already checked the value's type.

    Raises:
        ValueError: The value is invalid. The message says what is expected.
    """
    if name == "cluster" and value and not re.fullmatch(_CLUSTER, value):
        raise ValueError("expected 1 to 64 characters of a-z 0-9 . _ -")
    if name == "gateways":
        for address in value:
            parse_join(address)
    for pattern in value if name in _PATTERNS else ():
        if not re.fullmatch(_PATTERN, pattern) or pattern.partition(".")[0] == "fdn":
            raise ValueError(f'"{pattern}": expected a name, or parts joined by dots with * for one, > for the rest')
