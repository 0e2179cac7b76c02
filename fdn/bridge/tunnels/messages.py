"""The items of a tunnel's streaming call, beside the programs' bytes. Wire format: `docs/spec/0004-tunnels.md`.

A *position* counts the bytes of one direction of a connection. The end of file, or the reset, counts as one byte.
"""

from typing import Final, NamedTuple, TypeAlias

import msgspec

from fdn.errors import BadRequest

__all__ = (
    "MARK",
    "RESUMABLE",
    "UNOPENED",
    "Ack",
    "Greeting",
    "Item",
    "LegHello",
    "Location",
    "Reset",
    "decode",
    "expect",
)

MARK: Final = b""  # the end of file
RESUMABLE: Final = "fdn-tunnel"  # the header of each call of a tunnel
UNOPENED: Final = "unopened"  # the fact of an error with which the serving end refuses a new connection


class Location(NamedTuple):
    """Where an end is connected. `epoch` grows whenever the end's earlier legs must be replaced."""

    epoch: int
    node: str


class Greeting(msgspec.Struct, frozen=True, kw_only=True, tag="greeting"):
    """An end's description of itself. It begins each call, and repeats as the heartbeat.

    Attributes:
        end: The id of the end's client.
        bridge: The id of its bridge.
        place: A digest of its host and addresses, which a restarted bridge has again.
        ends: The id of the end for each name that its bridge serves.
        refused: The names for which its bridge takes no new connection.
    """

    end: str
    bridge: str
    place: str
    cluster: str
    location: Location
    is_stopping: bool = False
    ends: dict[str, str] = {}
    refused: tuple[str, ...] = ()


class LegHello(msgspec.Struct, frozen=True, kw_only=True, tag="hello"):
    """The calling end's first item.

    Attributes:
        token: The connection's secret. It is empty in a call that only searches for the serving end.
        leg: 0 opens the connection. A higher number replaces each leg with a lower one.
        position: The position up to which the calling end has received.
        is_grouped: Whether all connections of the calling bridge belong at one address of the program.
        ended: The tokens of the connections that the calling end has closed without a leg.
    """

    caller: Greeting
    token: bytes = b""
    leg: int = 0
    position: int = 0
    is_grouped: bool = False
    ended: tuple[bytes, ...] = ()


class Ack(msgspec.Struct, frozen=True, tag="ack"):
    """The position that has reached the program. After `LegHello`, the position that has reached the bridge."""

    position: int


class Reset(msgspec.Struct, frozen=True, tag="reset"):
    """Replaces the end of file of a program that has reset its connection."""


_Control: TypeAlias = Greeting | LegHello | Ack | Reset
Item: TypeAlias = bytes | _Control


def decode(item: object) -> _Control:
    """Return the message in a received item that is no bytes, or raise `BadRequest`."""
    try:
        message: _Control = msgspec.convert(item, _Control)
    except msgspec.ValidationError:
        raise BadRequest(f"a tunnel carries bytes, and got {type(item).__name__}", hint="stream bytes") from None
    return message


def expect[T](item: object, kind: type[T], name: str) -> T:
    """Return a received item as a message of one type, or raise `BadRequest`."""
    try:
        return msgspec.convert(item, kind)
    except msgspec.ValidationError:
        hint = f"offer it with --tunnel 'serve={name} connect=ADDRESS'"
        raise BadRequest(f"{name} is not a tunnel", hint=hint) from None
