"""Permission checks of a running node: it applies the access rules to a peer's acts and system requests."""

import functools
import logging
from collections.abc import Callable, Collection
from typing import Any, Final

from fdn.errors import Denied
from fdn.keys.keyring import Keyring, name_of
from fdn.keys.log_suppression import PeerLogSuppressor
from fdn.keys.request_permissions import acts_of, advised_act, permission_of
from fdn.keys.rules import DEFAULTS

__all__ = ("Permissions",)

_log = logging.getLogger(__name__)
_WHAT_MAX: Final = 200  # the characters of a subject that a message shows


class Permissions:
    """Checks permissions against the rules that are currently in force. Any thread may use it.

    Args:
        keyring: Has the rules, and the role of each name.
        audit: Writes (what, who, why) to the audit log.
    """

    def __init__(self, keyring: Keyring, audit: Callable[[str, str, str], None]) -> None:
        self._keyring = keyring
        self._audit = audit
        self._suppressor = PeerLogSuppressor()

    def allows(self, peer: str, act: str, what: str) -> bool:
        """Return whether a peer may perform `act` on `what`. Unlike `denial`, it logs nothing."""
        rule = self._keyring.authorized.deciding_rule(name_of(peer), act, what)
        return rule is not None and rule.effect == "allow"

    def has_any_permission(self, peer: str, acts: Collection[str]) -> bool:
        """Return whether a peer may perform one of these acts on at least one subject. Deny rules are ignored."""
        return self._keyring.authorized.has_any_permission(name_of(peer), acts)

    def denial(self, peer: str, act: str, what: str) -> Denied | None:
        """Return the `Denied` error if a peer may not perform an act, or None. A denial is logged and audited.

        Args:
            peer: The peer's id, which begins with the name of its key.
            act: See `fdn.keys.rules.ACTS`.
        """
        denied = self._unrecorded_denial(peer, act, what)
        return None if denied is None else self._record(peer, denied)

    def explicit_denial(self, peer: str, act: str, what: str) -> Denied | None:
        """Do `denial` only if a deny rule matches, and not if an allow rule is merely missing."""
        rule = self._keyring.authorized.deciding_rule(name_of(peer), act, what)
        return None if rule is None or rule in DEFAULTS.values() else self.denial(peer, act, what)

    def _unrecorded_denial(self, peer: str, act: str, what: str) -> Denied | None:
        name = name_of(peer)
        rule = self._keyring.authorized.deciding_rule(name, act, what)
        if rule is not None and rule.effect == "allow":
            return None
        shown, cause = what[:_WHAT_MAX], "this name has no key" if rule is None else f"the rule is `{rule}`"
        if (
            rule in DEFAULTS.values() and shown.isprintable()
        ):  # the caller has chosen `what`, and an operator may paste it
            quoted = shown.replace("'", "'\\''")
            hint = f"`fdn acl set allow {name} {act} '{quoted}'` would allow it"
        else:
            hint = f"`fdn acl ls {name}` lists its permissions"
        why = f"{name!r} may not {act} {shown!r}: {cause}"
        return Denied(why, hint=hint, rule=str(rule or ""), act=act, what=shown)

    def _record(self, peer: str, denied: Denied) -> Denied:
        """Log and audit a denial, and return it."""
        if self._suppressor.is_new(name_of(peer), denied.facts["act"], denied.facts["what"]):
            _log.warning("denied: %s", denied.message, extra={"peer": peer, "rule": denied.facts["rule"]})
            self._audit("act denied", peer, denied.message)
        return denied

    def _session_denial(self, peer: str) -> Denied | None:
        """Return the denial of a session, which serves locks and writes: any permission of either kind is enough."""
        if self.has_any_permission(peer, ("hold", "write")):
            return None
        name = name_of(peer)
        rule = self._keyring.authorized.deciding_rule(name, "hold", ">")
        cause = "this name has no key" if rule is None else f"the rule is `{rule}`"
        why = f"{name!r} may not hold '>' or any part of it, nor write any entry, so it gets no session: {cause}"
        hint = f"allow the entry or lock that it needs, as in `fdn acl set allow {name} hold lock/NAME`"
        return self._record(peer, Denied(why, hint=hint, rule=str(rule or ""), act="hold", what=">"))

    def checker_for_member(self, peer: str) -> Callable[[str, str], Denied | None] | None:
        """Return `denial` bound to one member, or None if no deny rule applies to it, as for most members."""
        if not self._keyring.authorized.rules.denied & {name_of(peer), "@node"}:
            return None
        return functools.partial(self.denial, peer)

    def request_denial(self, peer: str, request: str, payload: Any) -> Denied | None:
        """Return the `Denied` error if a peer may not send a system request, or None."""
        if permission_of(request).subject == "<session>":
            return self._session_denial(peer)
        for act, what in acts_of(request, payload):
            if denied := self._unrecorded_denial(peer, act, what):
                if (advised := advised_act(request, payload)) and self.allows(peer, *advised):
                    denied.facts["is_expected"] = True
                    return denied
                return self._record(peer, denied)
        return None
