"""Permission checks of a running node: it applies the access rules to a peer's acts and system requests."""

import functools
import logging
from collections.abc import Callable, Collection
from typing import Any, Final

from fdn.errors import Denied
from fdn.keys.acts import acts_of, permission_of
from fdn.keys.keyring import Keyring, name_of
from fdn.keys.repetitions import Repetitions
from fdn.keys.rules import DEFAULTS

__all__ = ("Permissions",)

_log = logging.getLogger(__name__)
_WHAT_MAX: Final = 200  # the characters of a subject that a message shows


class Permissions:
    """Checks permissions against the rules that are currently in force. Any thread may use it.

    Args:
        keyring: Has the rules, and the role of each name.
        note: Writes (what, who, why) to the audit log.
    """

    def __init__(self, keyring: Keyring, note: Callable[[str, str, str], None]) -> None:
        self._keyring = keyring
        self._note = note
        self._told = Repetitions()

    def allows(self, peer: str, act: str, what: str) -> bool:
        """Return whether a peer may perform `act` on `what`. Unlike `objection`, it logs nothing."""
        rule = self._keyring.authorized.judge(name_of(peer), act, what)
        return rule is not None and rule.effect == "allow"

    def may_some(self, peer: str, acts: Collection[str]) -> bool:
        """Return whether a peer may perform one of these acts on at least one subject. Deny rules are ignored."""
        return self._keyring.authorized.may_some(name_of(peer), acts)

    def objection(self, peer: str, act: str, what: str) -> Denied | None:
        """Return the `Denied` error if a peer may not perform an act, or None. A denial is logged and audited.

        Args:
            peer: The peer's id, which begins with the name of its key.
            act: See `fdn.keys.rules.ACTS`.
            what: The subject of the act.
        """
        name = name_of(peer)
        rule = self._keyring.authorized.judge(name, act, what)
        if rule is not None and rule.effect == "allow":
            return None
        shown, said = what[:_WHAT_MAX], "this name has no key" if rule is None else f"the rule is `{rule}`"
        if (
            rule in DEFAULTS.values() and shown.isprintable()
        ):  # the caller has chosen `what`, and an operator may paste it
            quoted = shown.replace("'", "'\\''")
            hint = f"`fdn acl set allow {name} {act} '{quoted}'`, and then `fdn keys push`, would allow it"
        else:
            hint = f"`fdn acl ls {name}` lists its permissions"
        why = f"{name!r} may not {act} {shown!r}: {said}"
        denied = Denied(why, hint=hint, rule=str(rule or ""), act=act, what=shown)
        if self._told.is_new(name, act, shown):
            _log.warning("denied: %s", denied.message, extra={"peer": peer, "rule": str(rule or "")})
            self._note("act denied", peer, denied.message)
        return denied

    def of_member(self, peer: str) -> Callable[[str, str], Denied | None] | None:
        """Return `objection` bound to one member, or None if no deny rule applies to it, as for most members."""
        if not self._keyring.authorized.rules.denied & {name_of(peer), "@node"}:
            return None
        return functools.partial(self.objection, peer)

    def objection_to(self, peer: str, request: str, payload: Any) -> Denied | None:
        """Return the `Denied` error if a peer may not send a system request, or None."""
        is_session = permission_of(request).subject == "<session>"
        if is_session and self.may_some(peer, ("hold", "write")):
            return None
        for act, what in acts_of(request, payload):
            if denied := self.objection(peer, act, what):
                return denied
        return None
