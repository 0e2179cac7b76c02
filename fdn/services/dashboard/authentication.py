"""Authentication for the dashboard: tokens, the roles `reader` and `operator`, and cross-site checks.

The cookie and the CSRF token are two different HMACs of the token. The server therefore stores no sessions, a sign-in
survives its restart, and removing a token ends all sessions of that token.
"""

import hmac
import logging
import os
import re
import secrets
from collections.abc import Mapping, Sequence
from typing import Final, Literal, NamedTuple

from fdn.errors import ConfigError
from fdn.keys.rules import split_comment
from fdn.services.dashboard.settings import DashboardSettings
from fdn.values.addresses import parse_listen
from fdn.values.text_files import read_text, refuse_shared

__all__ = ("DashboardAuthenticator", "DashboardUser", "foreign_origin", "is_cross_site")

_log = logging.getLogger(__name__)
_LINE: Final = re.compile(r"(reader|operator)\s+([\w.@-]{1,64})\s+([\w.~+/=-]{20,200})", re.ASCII)
_KEY: Final = "dashboard.tokens_file"
_HINT: Final = "write lines `reader NAME TOKEN` or `operator NAME TOKEN`; `openssl rand -hex 24` makes a token"
_Purpose = Literal["token", "cookie", "csrf"]


class DashboardUser(NamedTuple):
    """The holder of one token."""

    role: str
    name: str
    token: str

    def secret(self, purpose: _Purpose) -> str:
        """Return the token, or a value derived from it."""
        return self.token if purpose == "token" else hmac.digest(self.token.encode(), purpose.encode(), "sha256").hex()

    def has_secret(self, purpose: _Purpose, presented: str) -> bool:
        """Return whether `presented` is this user's token, cookie or CSRF token, comparing in constant time."""
        return presented.isascii() and hmac.compare_digest(presented, self.secret(purpose))


class DashboardAuthenticator:
    """The users of one dashboard. Without users and without a file, every client is the operator `local`.

    Attributes:
        generated: Users that exist for this run only.
        anonymous: The user of a dashboard that needs no token; otherwise None.
    """

    def __init__(self, generated: Sequence[DashboardUser] = (), path: str = "") -> None:
        self.generated = generated
        self.anonymous = None if generated or path else _new_user("operator", "local")
        self._path = path and os.path.abspath(path)
        self._stamp = _stamp(self._path)
        self._users = _read_users(self._path) if path else generated

    @classmethod
    def of(cls, settings: DashboardSettings, *, has_keys: bool, may_generate: bool) -> "DashboardAuthenticator":
        """Build the users from the settings. `may_generate` allows tokens for this run when there is no tokens file.

        Tokens are required beyond loopback. They are also required if the dashboard acts with a key, whose rights other
        users of this machine would otherwise gain.

        Raises:
            ConfigError: The tokens are missing or invalid, or other users can access their file.
        """
        if settings.tokens_file:
            refuse_shared(settings.tokens_file, _KEY)
            return cls(path=settings.tokens_file)
        if parse_listen(settings.listen).base.is_loopback and not has_keys:
            return cls()
        if may_generate:
            return cls([_new_user(role, role) for role in ("operator", "reader")])
        why = "acts with this node's key" if has_keys else "can be reached from other machines"
        raise ConfigError(f"the dashboard at {settings.listen} {why}, and needs {_KEY}", hint=_HINT, key=_KEY)

    def find(self, purpose: _Purpose, presented: str) -> DashboardUser | None:
        """Return the user that a token or cookie belongs to. A change of the file applies at once."""
        # Without users, the last read has failed, perhaps only for a moment.
        if self._path and ((stamp := _stamp(self._path)) != self._stamp or not self._users):
            has_changed = stamp != self._stamp
            self._stamp, self._users = stamp, ()
            try:
                self._users = _read_users(self._path)
            except ConfigError as error:
                if has_changed:
                    _log.error("the dashboard admits no client until its tokens are valid: %s", error)
        return next((user for user in self._users if user.has_secret(purpose, presented)), self.anonymous)


def is_cross_site(headers: Mapping[str, str]) -> bool:
    """Whether a page of another origin made the request, or may have."""
    return headers.get("Sec-Fetch-Site", "none") not in ("none", "same-origin") or bool(foreign_origin(headers))


def foreign_origin(headers: Mapping[str, str]) -> str:
    """Return the request's `Origin` if only its mismatch with `Host` suggests a cross-site request, or else "".

    Over plain HTTP, a browser sends no `Sec-Fetch-Site`. A request through a reverse proxy that rewrites `Host` then
    looks like a cross-site request.
    """
    origin = "" if "Sec-Fetch-Site" in headers else headers.get("Origin", "")
    return origin if origin.partition("://")[2] != headers.get("Host") else ""


def _new_user(role: str, name: str) -> DashboardUser:
    return DashboardUser(role, name, secrets.token_hex(24))


def _stamp(path: str) -> object:
    """Return a value that changes whenever the file is modified or replaced, or None if it cannot be read."""
    try:
        found = os.stat(path)
    except OSError:
        return None
    return found.st_ino, found.st_size, found.st_ctime_ns


def _read_users(path: str) -> list[DashboardUser]:
    try:
        lines = read_text(path).splitlines()
    except (OSError, ValueError) as error:
        raise ConfigError(f"{path} cannot be read: {error}", hint=_HINT, key=_KEY) from None
    users: dict[str, DashboardUser] = {}
    for number, line in enumerate(lines, 1):
        if text := split_comment(line)[0].strip():
            found = _LINE.fullmatch(text)
            if found is None or found[3] in users:
                why = "expected a role, a name, and a unique token of 20 to 200 characters"
                raise ConfigError(f"{path}, line {number}: {why}", hint=_HINT, key=_KEY)
            users[found[3]] = DashboardUser(*found.groups())
    if not users:
        raise ConfigError(f"{path} holds no token", hint=_HINT, key=_KEY)
    return list(users.values())
