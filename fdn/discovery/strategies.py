"""Maps each discovery source to its strategy. A strategy and its libraries are imported on first use."""

import importlib
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from fdn.discovery.strategy import DiscoveryContext, Strategy
from fdn.errors import ConfigError
from fdn.settings import DiscoverySettings
from fdn.values.discovery_sources import Source, parse_source

__all__ = ("make_strategy", "sources_of")

_STRATEGIES: Final[Mapping[str, tuple[str, str]]] = {
    "static": ("static", "Static"),
    "file": ("addresses_file", "AddressesFile"),
    "dns": ("dns", "Addresses"),
    "srv": ("dns", "Services"),
    "gossip": ("gossip", "MulticastDiscovery"),
    "k8s": ("kubernetes", "Kubernetes"),
    "consul": ("consul", "Consul"),
    "consul of=sessions": ("consul_sessions", "ConsulSessions"),
    "etcd": ("etcd", "Etcd"),
}


def sources_of(settings: DiscoverySettings) -> tuple[list[Source], float]:
    """Return the configured sources, including those converted from libcluster, and the polling interval in seconds.

    Raises:
        ConfigError: The libcluster file cannot be read, or has an option that fdn refuses.
    """
    sources = [parse_source(text) for text in settings.sources]
    if not settings.libcluster_topologies:
        return sources, settings.interval_s
    from fdn.discovery.libcluster import migrate, read_topologies

    migration = migrate(read_topologies(Path(settings.libcluster_topologies)))
    if unusable := (*migration.refused, *migration.ignored):
        first = unusable[0]
        raise ConfigError(
            f"{settings.libcluster_topologies}: {first.topology}: {first.option} is refused: {first.why}",
            hint=f"`fdn migrate libcluster {settings.libcluster_topologies}` shows what would be left, to be set here",
            key="discovery.libcluster_topologies",
        )
    return [*sources, *migration.parsed()], migration.interval_s or settings.interval_s


def make_strategy(source: Source, context: DiscoveryContext) -> Strategy:
    """Import and create the strategy for a source.

    Raises:
        ConfigError: A library that it needs is not installed.
    """
    of = source.options.get("of")
    module, name = _STRATEGIES.get(f"{source.kind} of={of}", _STRATEGIES[source.kind])
    try:
        found = importlib.import_module(f"fdn.discovery.{module}")
    except ModuleNotFoundError as error:
        raise ConfigError(
            f"{source} needs {error.name}, which is not installed",
            hint="install it with the clone's extra: pip install '/path/to/the/clone[discovery]'",
            key="discovery.sources",
        ) from error
    strategy: Strategy = getattr(found, name)(source, context)
    return strategy
