"""The errors with which a client explains a failed dial, each with the hint that fits its cause."""

from collections.abc import Iterable, Sequence
from typing import Final

from fdn.client.client_link import ClientLink
from fdn.client.next_node import host_name
from fdn.errors import Error, Unreachable

__all__ = ("FAR_S", "advertised", "blames_address", "combined", "names_cause", "silence", "timed_out", "unresolved")

FAR_S: Final = 0.1  # from this round trip on, the distance may explain a timeout
_STALL_HINT: Final = (
    "a slow `def` or a blocking client may be blocking the node's event loop, or its process is stopped; "
    "`fdn debug stacks` shows what it runs"
)
_FAR_HINT: Final = "give `timeout` seven round trips for a first request; if it has them, the node is stalled"
_SILENCE_HINT: Final = "is the node running, and the address right?"


def silence(endpoint: str, why: str = "") -> Unreachable:
    """Return the error for an endpoint at which nothing answers."""
    return Unreachable(f"no node answers at {endpoint}{why}", hint=_SILENCE_HINT)


def unresolved(endpoint: str, reason: str) -> Unreachable:
    """Return the error for a host name that does not resolve."""
    return Unreachable(
        f"no node answers at {endpoint}: {host_name(endpoint)!r} does not resolve: {reason}",
        hint="check the host name and the name server, or give an IP address",
        unresolved=True,
    )


def timed_out(link: ClientLink) -> Unreachable:
    """Return the error for an unfinished handshake, by the step that it has reached."""
    if link.round_trip_s >= FAR_S:
        message = f"the handshake with {link.endpoint} is unfinished: a round trip takes {link.round_trip_s:.2f} s"
        return Unreachable(message, hint=_FAR_HINT, far=True)
    if link.accepted:
        message = f"no node answers at {link.endpoint}: it accepts the connection, but is stalled"
        return Unreachable(message, hint=_STALL_HINT, stalled=True)
    return unresolved(link.endpoint, "the name server does not answer") if link.resolving else silence(link.endpoint)


def blames_address(error: Error) -> bool:
    """Return whether a wrong address can explain an error. It cannot explain a refusal, a stall or a far node."""
    return isinstance(error, Unreachable) and error.facts.keys().isdisjoint(("far", "stalled"))


def names_cause(error: Error) -> bool:
    """Return whether a failed dial has a known cause, which its hint addresses."""
    return not error.facts.keys().isdisjoint(("far", "keys_differ", "stalled", "unresolved"))


def advertised(error: Error, by: str, what: str) -> Unreachable:
    """Extend a dial's error with the origin of the address: the node at `by` advertised it for `what`."""
    return Unreachable(
        f"{error.message}; the node at {by} gave that address for {what}",
        hint="if that node runs behind forwarded ports or a firewall, open its four ports and "
        "set its `advertise` to a host that this machine reaches",
    )


def combined(failures: Sequence[Error], channel_failure: Error | None) -> Error:
    """Return one error for the failures of several addresses. An earlier `channel_failure` adds only its hint."""
    kinds = {type(each) for each in failures}
    reasons = "; ".join(each.message for each in failures)  # each message names its address
    facts = {name: fact for each in failures for name, fact in each.facts.items()}
    causes = filter(None, (channel_failure, *failures))
    return (kinds.pop() if len(kinds) == 1 else Unreachable)(
        f"{len(failures)} nodes were tried: {reasons}", hint=_joined_hints(causes), **facts
    )


def _joined_hints(failures: Iterable[Error]) -> str:
    """Return the distinct hints of several failed addresses. A specific hint replaces the hint for silence."""
    hints = dict.fromkeys(each.hint for each in failures if each.hint not in ("", _SILENCE_HINT))
    return "; ".join(hints) or "are they running, and the addresses right?"
