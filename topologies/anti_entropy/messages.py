"""The messages of anti-entropy, and the limits that received messages must meet.

Messages are MessagePack arrays that begin with their tag. Fields are only ever appended, with defaults. In these
messages a *part* is a subtree of the Merkle tree. Its name is the hexadecimal prefix that the BLAKE3 digests of all its
keys share. The whole tree is `""`.
"""

from typing import Final

import msgspec

from fdn.topologies.errors import RemoteProtocolError

__all__ = (
    "Compare",
    "Entries",
    "EntrySummary",
    "Listing",
    "Message",
    "Version",
    "VersionedEntry",
    "Want",
    "decode",
    "encode",
    "is_valid_version",
    "supersedes",
)

Version = tuple[int, int]  # compared as a tuple; each writer raises it, for example with a hybrid clock

_PART_MAX: Final = 2**63 - 1


class VersionedEntry(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """One key, its version and value."""

    key: bytes
    version: Version
    value: bytes


class EntrySummary(msgspec.Struct, frozen=True, array_like=True):
    """A replica's summary of one key, without the value."""

    key: bytes
    version: Version
    digest: bytes  # of the value


class Compare(msgspec.Struct, frozen=True, array_like=True, tag="Compare"):
    """The sender's digests of some subtrees. The receiver descends into the subtrees that differ."""

    parts: tuple[tuple[str, bytes], ...]


class Listing(msgspec.Struct, frozen=True, array_like=True, tag="Listing"):
    """A summary of every entry that the sender holds in some subtrees."""

    parts: tuple[tuple[str, tuple[EntrySummary, ...]], ...]


class Want(msgspec.Struct, frozen=True, array_like=True, tag="Want"):
    """A request for the entries of these keys."""

    keys: tuple[bytes, ...]


class Entries(msgspec.Struct, frozen=True, array_like=True, tag="Entries"):
    """Whole entries, in reply to `Listing` and `Want`."""

    entries: tuple[VersionedEntry, ...]


Message = Compare | Listing | Want | Entries

_encoder = msgspec.msgpack.Encoder()
_decoder: msgspec.msgpack.Decoder[Message] = msgspec.msgpack.Decoder(Message)


def encode(message: Message) -> bytes:
    """Serialize a message."""
    return _encoder.encode(message)


def decode(data: bytes | bytearray | memoryview | msgspec.Raw) -> Message:
    """Parse a message.

    Raises:
        RemoteProtocolError: The bytes are not an anti-entropy message.
    """
    try:
        return _decoder.decode(data)
    except (msgspec.MsgspecError, RecursionError, UnicodeDecodeError) as error:
        raise RemoteProtocolError(
            f"no anti-entropy message: {error}; expected Compare, Listing, Want or Entries"
        ) from error


def supersedes(version: Version, digest: bytes, held_version: Version, held_digest: bytes) -> bool:
    """Return whether an entry replaces the stored one. The higher version wins, and then the higher digest.

    The digest breaks the tie when two writers used the same version. All replicas thus keep the same entry, in whatever
    order they receive the two.
    """
    return (version, digest) > (held_version, held_digest)


def is_valid_version(version: Version) -> bool:
    """Return whether both components of a version are in range."""
    return 0 <= version[0] <= _PART_MAX and 0 <= version[1] <= _PART_MAX
