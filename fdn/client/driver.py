"""The base of both clients: the protocol core, its verbs, and the facts about the connected node."""

import os
import time
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Any

from fdn.client.core import Core
from fdn.client.environment import DEFAULT_CLUSTER, cluster_of, key_file_of, seeds_of, strict_of, warnings_off_of
from fdn.client.scopes import has_own_expiry
from fdn.client.verbs import Verbs
from fdn.values.durations import Duration, to_seconds
from fdn.values.entropy import random_bits, random_bytes

if TYPE_CHECKING:
    from fdn.client.keys import ClientKeys
    from fdn.warnings.log import WarningLog

__all__ = ("Driver", "converter")


class Driver:
    """A client that has yet to be told how to wait: on asyncio (`fdn.Client`), or in threads (`fdn.sync.Client`).

    Args:
        seeds: Coordination endpoints; none reads the environment.
        cluster: The cluster's name; None reads the environment.
        timeout: Seconds for the handshake, and for verbs that are given no timeout.
        reconnect: Whether to go on when the node is lost.
        key_file: Our secret key, or empty; None reads the environment.
        strict: Whether to refuse instead of warning; None reads the environment.
        warnings_off: The ids of unwanted warnings; None reads the environment.
    """

    _BLOCKS = False

    def __init__(
        self,
        seeds: tuple[str, ...],
        cluster: str | None,
        timeout: Duration,
        reconnect: bool,
        key_file: str | None = "",
        strict: bool | None = None,
        warnings_off: Iterable[str] | None = None,
    ) -> None:
        may_be_default = bool(seeds) and cluster is DEFAULT_CLUSTER
        has_seeds, seeds = bool(seeds), seeds_of(seeds, os.environ)
        timeout = to_seconds("timeout", timeout, required=True)
        self.cluster = cluster = cluster_of(cluster, os.environ)
        self.key_file = key_file = key_file_of(key_file, os.environ, seeds if has_seeds else ())
        self._is_strict = strict_of(strict, os.environ)
        self._warnings_off = warnings_off_of(warnings_off, os.environ)
        self._in_memory = seeds[0].startswith("memory://")
        self._clock: Callable[[], float] = time.monotonic
        chance: Callable[[], float] = _chance
        if self._in_memory and not self._BLOCKS:
            from fdn.client.memory import loop_clock, seeded_chance

            self._clock, chance = loop_clock, seeded_chance()
        self._keys = _keys_of(key_file) if key_file else None
        self.id = f"{self._keys.name if self._keys else 'client'}-{random_bytes(8).hex()}"
        self._seeds = seeds
        self._pid = os.getpid()
        self._core = Core(
            seeds,
            cluster=cluster,
            node=self.id,
            name=f"client pid {self._pid}",
            timeout_s=timeout,
            reconnect=reconnect,
            chance=chance,
            number=random_bits(56),
        )
        if may_be_default and cluster != DEFAULT_CLUSTER:  # a program's own `fdn.Node()` reads no variable
            self._core.connection.other_cluster = str(DEFAULT_CLUSTER)
        self._verbs = Verbs(self._core, self._clock, chance, timeout, self._is_strict, self._warnings_off)

    @property
    def _warnings(self) -> "WarningLog":
        return self._verbs.warnings

    def _check_retry_of_items(self, target: str, retry: object) -> None:
        if getattr(retry, "attempts", retry):
            self._report_ignored(f"the call of {target}", "retry= has no effect, because items cannot be sent twice")

    def _check_expiry(self, delivery: str | None) -> None:
        if delivery not in (None, "at_most_once") and has_own_expiry():
            self._report_ignored(f"publish with delivery={delivery!r}", "fdn.deadline does not expire a client's event")

    def _report_ignored(self, place: str, detail: str) -> None:
        from fdn.warnings.messages import MESSAGE_OPTION_IGNORED

        self._warnings.warn_or_refuse(MESSAGE_OPTION_IGNORED, place, detail)

    def _wall(self) -> float:
        """Return the seconds since 1970; for an in-memory cluster, by that cluster's clock."""
        if not self._in_memory:
            return time.time()
        from fdn.client.memory import cluster_wall

        return cluster_wall((self.endpoint, *self._seeds), self.id)

    def __repr__(self) -> str:
        phase = self._core.connection.phase.name.lower()
        return f"<Client {self.endpoint} cluster={self.cluster!r} node={self.node_name!r} {phase}>"

    @property
    def node(self) -> dict[str, Any]:
        """The identity of the current or last connected node, as a dict."""
        return self._core.connection.node

    @property
    def node_id(self) -> str:
        """The id of the current or last connected node; empty before the first connection."""
        return str(self.node.get("node", ""))

    @property
    def node_name(self) -> str:
        """The name of the current or last connected node; empty before the first connection."""
        return str(self.node.get("name", ""))

    @property
    def endpoint(self) -> str:
        """The address of the current or last connected node; the first seed before any connection."""
        return self._core.connection.endpoint or self._seeds[0]

    @property
    def timeout(self) -> float:
        """The default time limit of every method, in seconds. It can be assigned."""
        return self._verbs.timeout_s

    @timeout.setter
    def timeout(self, seconds: Duration) -> None:
        self._verbs.timeout_s = to_seconds("timeout", seconds, required=True)

    @property
    def connections(self) -> int:
        """The number of successful connections. A value above 1 means that the client has reconnected."""
        return self._core.connection.connected


def converter(kind: Any) -> Callable[[Any], Any]:
    """Return the function that converts plain values to the type given as `returns=` or `payload=`."""
    from fdn.client.typed import converter_for

    return converter_for(kind)


def _keys_of(path: str) -> "ClientKeys":
    from fdn.client.keys import ClientKeys  # here, because a client without keys must be quick to import

    return ClientKeys(path, time.time)


def _chance() -> float:
    return random_bits(56) / 2.0**56
