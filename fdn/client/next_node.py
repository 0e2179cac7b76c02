"""Chooses a client's next node, among its seeds and the members that its node has reported.

A *round* is one connection attempt at each known address. The client backs off between failed rounds.
`fdn.client.connection` and `fdn.client.moves` decide when the client leaves its node.
"""

from collections.abc import Callable, Sequence
from typing import Any, Final

from fdn.values.backoff import Backoff

__all__ = ("SeedAddresses", "host_name", "is_remote", "usable_endpoint", "usual_endpoint")

_REMEMBERED_MAX: Final = 16
_BACKOFF: Final = Backoff(0.05, 2.0, jitter=1.0)
_RESTART_BACKOFF: Final = Backoff(0.05, 0.2, jitter=0.5)
_RESTART_ROUNDS: Final = 400  # about a minute
_PORT_OFFSETS: Final = {"data": 2, "events": 3}


class SeedAddresses:
    """The known coordination endpoints of a client, and the order in which it dials them.

    Args:
        seeds: The endpoints that the user has configured.
        rand: Returns a random number from 0 to 1. Shuffling spreads the clients of a dead node over the other nodes.

    Attributes:
        avoided_tag: The client remembers no member with this tag.
        seeds_only: Whether the client remembers no member at all.
    """

    def __init__(self, seeds: Sequence[str], rand: Callable[[], float]) -> None:
        self.avoided_tag = ""
        self.seeds_only = False
        self._seeds = tuple(dict.fromkeys(seeds))
        self._rand = rand
        self.remembered: tuple[str, ...] = ()  # the endpoints of the usable members that a node has last reported
        self._lost = self._preferred = ""
        self._failed_rounds = 0
        self._expects_restart = False

    @property
    def seed_count(self) -> int:
        """The number of addresses that the program has given."""
        return len(self._seeds)

    def is_seed(self, endpoint: str) -> bool:
        """Whether the user gave this endpoint. Every other endpoint came from a node."""
        return endpoint in self._seeds

    def has_other_than(self, endpoint: str) -> bool:
        return any(each != endpoint for each in (*self.remembered, *self._seeds))

    def candidates(self, members: Sequence[str], excluded: str) -> list[str]:
        """Return the members and then the seeds, each once, without the endpoint `excluded`."""
        return [each for each in dict.fromkeys((*members, *self._seeds)) if each != excluded]

    def prefer(self, endpoint: str) -> None:
        """Try this endpoint first, until a round has succeeded."""
        self._preferred = endpoint

    def on_members(self, members: Any) -> None:
        """Remember a random sample of the usable members in a reply to `fdn.node.members`."""
        found = (
            [usable_endpoint(member) for member in members if not self._avoids(member)]
            if isinstance(members, list) and not self.seeds_only
            else []
        )
        usable = sorted((endpoint for endpoint in found if endpoint), key=lambda _: self._rand())
        if usable:
            self.remembered = tuple(usable[:_REMEMBERED_MAX])

    def on_lost(self, endpoint: str) -> None:
        """Note that the connection to `endpoint` was lost, so that later rounds try it last."""
        self._lost = endpoint

    def expect_restart(self) -> None:
        """Keep the backoff short for a while, because the node has announced its stop."""
        self._expects_restart = True

    def on_connected(self) -> None:
        """Reset the backoff and the preferred endpoint after a successful round."""
        self._failed_rounds, self._preferred = 0, ""
        self._expects_restart = False

    def next_round(self) -> list[str]:
        """Return the endpoints of the next round, in order.

        Until a connection is lost, these are the seeds as configured. Afterwards the members come first, then the
        seeds, and then the lost endpoint.
        """
        if not self._lost:
            return list(self._seeds)
        members = [self._preferred, *self._shuffled()] if self._preferred else self._shuffled()
        return [*self.candidates(members, self._lost), self._lost]

    def next_backoff_s(self) -> float:
        """Count a failed round, and return the backoff before the next one: exponential, with full jitter."""
        self._failed_rounds += 1
        backoff = _RESTART_BACKOFF if self._expects_restart and self._failed_rounds <= _RESTART_ROUNDS else _BACKOFF
        return backoff.delay_s(self._failed_rounds, self._rand())

    def _avoids(self, member: Any) -> bool:
        return bool(self.avoided_tag) and self.avoided_tag in member.get("tags", ())

    def _shuffled(self) -> list[str]:
        return sorted(self.remembered, key=lambda _: self._rand())


def host_name(endpoint: str) -> str:
    """Return the host of `tcp://HOST:PORT` if it is a name to resolve, and else an empty string."""
    host, _, port = endpoint.removeprefix("tcp://").partition(":")
    is_name = not host.replace(".", "").isdigit() and not set(host) & set("[*;")
    return host if endpoint.startswith("tcp://") and port.isdigit() and is_name else ""


def is_remote(endpoint: str) -> bool:
    """Return whether an endpoint may be on another machine."""
    return endpoint.startswith("tcp://") and not endpoint.startswith(("tcp://127.", "tcp://localhost:", "tcp://[::1]"))


def usual_endpoint(base: str, channel: str) -> str:
    """Return where a remote node with this base address usually has `data` or `events`; else an empty string."""
    host, _, port = base.rpartition(":")
    return f"{host}:{int(port) + _PORT_OFFSETS[channel]}" if is_remote(base) and port.isdecimal() else ""


def usable_endpoint(member: Any) -> str:
    """Return the coordination endpoint of a member that is reachable and takes work, or else an empty string."""
    match member:
        case {"endpoints": {"coordination": str(endpoint)}, "reachable": True, "state": state}:
            return "" if state in ("draining", "wedged") else endpoint
    return ""
