"""The gateway's bearer tokens. The file is read again when it has changed."""

import hashlib
import logging
import os
import re
from typing import Final

from fdn.errors import ConfigError
from fdn.keys.rules import split_comment
from fdn.values.text_files import read_text, refuse_shared

__all__ = ("GatewayTokens", "parse_tokens")

_log = logging.getLogger(__name__)
_FAULTS_SHOWN: Final = 3
_LINE: Final = re.compile(r"([a-z0-9._-]{1,64})\s+([\w.~+/=-]{20,200})", re.ASCII)
_KEY: Final = "gateway.tokens_file"
_HINT: Final = "write lines `NAME TOKEN`, with the name of a key; `openssl rand -hex 24` makes a token"


def parse_tokens(text: str) -> tuple[dict[bytes, str], list[str]]:
    """Return each token's key name by the token's digest, and the fault of each invalid line.

    A look-up by digest leaks no token through its timing. No fault quotes its line. A token with two names is invalid.
    """
    names: dict[bytes, str] = {}
    ambiguous: set[bytes] = set()
    faults = []
    for number, line in enumerate(text.splitlines(), 1):
        if content := split_comment(line)[0].strip():
            if not (found := _LINE.fullmatch(content)):
                faults.append(f"line {number} is not a name and a token of 20 to 200 characters")
            elif names.setdefault(digest := _digest(found[2]), found[1]) != found[1]:
                faults.append(f"line {number} repeats the token of another name")
                ambiguous.add(digest)
    return {digest: name for digest, name in names.items() if digest not in ambiguous}, faults


class GatewayTokens:
    """The tokens of one file. An invalid line spares the other lines. While the file is unreadable, no token is valid.

    Attributes:
        fault: Why the file or some of its lines cannot be read, or empty.
        name_count: The number of different names, and at least 1.

    Raises:
        ConfigError: The file has a fault at the start, or other users can access it.
    """

    def __init__(self, path: str) -> None:
        self.fault = ""
        self.name_count = 1
        self._path = os.path.abspath(path)
        self._stamp: object = None
        self._names: dict[bytes, str] = {}
        refuse_shared(self._path, _KEY)
        self._read()
        if self.fault:
            raise ConfigError(self.fault, hint=_HINT, key=_KEY)

    def name_of(self, authorization: str) -> str | None:
        """Return the name of the key that an `Authorization` header stands for."""
        self.refresh()
        scheme, _, token = authorization.partition(" ")
        return self._names.get(_digest(token.strip())) if scheme.lower() == "bearer" else None

    def refresh(self) -> None:
        """Read the file if it has changed, and log a new fault."""
        known = self.fault
        self._read()
        if self.fault and self.fault != known:
            _log.warning("the gateway refuses tokens: %s", self.fault)

    def _read(self) -> None:
        try:
            stat = os.stat(self._path)
            if (stamp := (stat.st_ino, stat.st_ctime_ns, stat.st_size)) != self._stamp:
                self._names, faults = parse_tokens(read_text(self._path))
                self.name_count = len({*self._names.values()}) or 1
                self._stamp = stamp
                self.fault = f"{_KEY} {self._path}: {'; '.join(faults[:_FAULTS_SHOWN])}" if faults else ""
        except (OSError, ValueError, ConfigError) as error:
            self._names = {}
            self._stamp = None
            self.fault = f"{_KEY} {self._path} cannot be read: {error}"


def _digest(token: str) -> bytes:
    return hashlib.sha256(token.encode(errors="replace")).digest()
