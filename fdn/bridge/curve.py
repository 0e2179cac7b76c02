"""Reads the CURVE keys of a bridge socket from the file formats that ZeroMQ's users already have.

A key is 40 characters of Z85, or 64 hexadecimal digits. It is the first word of its line, or a field of a CZMQ or pyzmq
certificate. No error quotes a line, because the line may hold a secret.
"""

import logging
import re
import struct
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final

import zmq
from zmq.utils import z85

from fdn.errors import ConfigError
from fdn.values.text import trim, unquote
from fdn.values.text_files import read_text

__all__ = ("ProgramKeys", "read_keys")

_log = logging.getLogger(__name__)
_SECRET: Final = "secret-key"
_PUBLIC: Final = "public-key"


class ProgramKeys:
    """The socket's key pair, and the keys of the programs. It implements `fdn.transports.keys.Keys`.

    Attributes:
        find_host: Returns the host of a refused program, where libzmq does not see it.
    """

    def __init__(self, secret: Path, programs: Path) -> None:
        self.secret = read_keys(secret, _SECRET)[0]
        if secret.stat().st_mode & 0o077:
            raise ConfigError(f"{secret} is not safe: other users can read it", hint=f"run chmod 600 {secret}")
        self.public: bytes = z85.decode(zmq.curve_public(z85.encode(self.secret)))
        self._programs = read_keys(programs)
        self.find_host: Callable[[], str] = str

    def refusal(self, key: bytes) -> str:
        """Return why a program with this key may not connect, or an empty string."""
        return "" if key in self._programs else f"keys= does not list {z85.encode(key).decode()}"

    def listeners(self, peer: str = "") -> Sequence[bytes]:
        """Return the keys of the programs."""
        return self._programs

    def on_refused(self, endpoint: str, who: str, reason: str) -> None:
        """Log a refused program."""
        _log.warning("refused a program at %s: %s", self.find_host() or who, reason)


def read_keys(path: Path, field: str = _PUBLIC) -> list[bytes]:
    """Return the keys of a file, 32 octets each. `field` selects a certificate's public or secret key.

    Raises:
        ConfigError: The file has no key, or a line that is not a key.
    """
    keys = []
    is_in_section = False  # inside a section of a certificate, whose fields are `NAME = VALUE`
    for number, line in enumerate(map(trim, read_text(path).split("\n")), 1):
        if line in ("metadata", "curve"):
            is_in_section = True
        elif line and not line.startswith("#"):  # Z85 uses `#`, but never as a key's first character
            named = re.fullmatch(r"""([\w.-]+)(?:\s+=\s*|=(?=["']))(.+)""", line)
            if named and named[1] != field and (is_in_section or named[1] in (_PUBLIC, _SECRET)):
                continue
            keys.append(_key(named[2] if named else line, f"{path}:{number}"))
    if not keys:
        raise ConfigError(f"{path} has no {field}", hint="name a ZeroMQ certificate, or write one key on each line")
    return keys


def _key(text: str, place: str) -> bytes:
    word = unquote(text.split()[0].rstrip(",;"))
    try:
        key: bytes = z85.decode(word) if len(word) == 40 else bytes.fromhex(word)
    except ValueError, KeyError, struct.error:
        key = b""
    if len(key) != 32:
        raise ConfigError(f"{place}: the line begins with no key", hint="write 40 characters of Z85, or 64 hex digits")
    return key
