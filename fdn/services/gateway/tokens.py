"""The gateway's bearer tokens. The file is read again when it has changed."""

import hashlib
import os
import re
from typing import Final

from fdn.errors import ConfigError
from fdn.keys.rules import split_comment
from fdn.values.text_files import read_text

__all__ = ("GatewayTokens", "parse_tokens")

_LINE: Final = re.compile(r"([a-z0-9._-]{1,64})\s+([\w.~+/=-]{20,200})", re.ASCII)
_KEY: Final = "gateway.tokens_file"
_HINT: Final = "write lines `NAME TOKEN`, with the name of a key; `openssl rand -hex 24` makes a token"


def parse_tokens(text: str) -> dict[bytes, str]:
    """Return each token's key name, by the token's digest. A look-up by digest leaks no token through its timing.

    Raises:
        ValueError: A line is invalid. The message does not quote the line.
    """
    names: dict[bytes, str] = {}
    for number, line in enumerate(text.splitlines(), 1):
        if content := split_comment(line)[0].strip():
            if not (found := _LINE.fullmatch(content)):
                raise ValueError(f"line {number} is not a name and a token of 20 to 200 characters")
            if names.setdefault(_digest(found[2]), found[1]) != found[1]:
                raise ValueError(f"line {number} repeats the token of another name")
    return names


class GatewayTokens:
    """The tokens of one file. While the file is unreadable, no token is valid.

    Attributes:
        fault: Why the file cannot be read, or empty.
        name_count: The number of different names, and at least 1.

    Raises:
        ConfigError: The file cannot be read at the start.
    """

    def __init__(self, path: str) -> None:
        self.fault = ""
        self.name_count = 1
        self._path = os.path.abspath(path)
        self._stamp: object = None
        self._names: dict[bytes, str] = {}
        self.refresh()
        if self.fault:
            raise ConfigError(self.fault, hint=_HINT, key=_KEY)

    def name_of(self, authorization: str) -> str | None:
        """Return the name of the key that an `Authorization` header stands for."""
        self.refresh()
        scheme, _, token = authorization.partition(" ")
        return self._names.get(_digest(token.strip())) if scheme.lower() == "bearer" else None

    def refresh(self) -> None:
        """Read the file, if it has changed."""
        try:
            stat = os.stat(self._path)
            if (stamp := (stat.st_ino, stat.st_ctime_ns, stat.st_size)) != self._stamp:
                self._names = parse_tokens(read_text(self._path))
                self.name_count = len({*self._names.values()}) or 1
                self._stamp = stamp
                self.fault = ""
        except (OSError, ValueError, ConfigError) as error:
            self._names = {}
            self._stamp = None
            self.fault = f"{_KEY} {self._path} cannot be read: {error}"


def _digest(token: str) -> bytes:
    return hashlib.sha256(token.encode(errors="replace")).digest()
