"""The authorised set: the public keys that may connect, their owners, and the access rules, in a text format.

    node n1 8f1c...                ROLE NAME KEY, the key as 64 hexadecimal digits
    client shop 03ab... until 2027-01-31T12:00:00Z
    allow shop call billing.>      see `fdn.keys.rules`

A name has several keys during a key rotation. Comments list the *revocations* that a copy of the set has not pushed
yet: see `fdn.keys.revoked_keys`.

This module is pure: `fdn.keys.key_files` reads and writes the file.
"""

import contextlib
import re
import time
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Final, NamedTuple

from fdn.keys.rule_validation import corrections, rule_doubt, rule_error
from fdn.keys.rules import EVERYTHING, Rule, Rules, split_comment
from fdn.values.text import check_encoding, unquote

__all__ = ("ROLES", "Authorized", "AuthorizedKey", "Line", "described", "differences", "is_denial", "utc")

ROLES: Final = ("node", "client")
_NAME: Final = re.compile(r"[a-z0-9._-]{1,64}")
_KEY: Final = re.compile(r"[0-9a-f]{64}")
_KEY_TAIL: Final = re.compile(r"(?<= [0-9a-f]{16})[0-9a-f]{48}")  # the digits of a key after the 16 that logs show
_ENTRIES_MAX: Final = 100_000
_REVISION: Final = re.compile(r"^[ \t]*#[ \t]+revision[ \t]+(\d{1,18})[ \t\r]*$", re.MULTILINE)
_RULES_MAX: Final = 10_000
_UNPUSHED: Final = re.compile(r"^# (?:added|revoked), not pushed: (.*)$", re.MULTILINE)
_UNPUSHED_MAX: Final = 10_000  # a set forgets its oldest unpushed revocations beyond this number
_HEAD: Final = (
    "# Who may connect: ROLE NAME KEY, and what they may do: allow or deny WHO ACT WHAT.\n"
    "# Written by `fdn keys` and `fdn acl`; running nodes take changes over at once.\n"
)


class AuthorizedKey(NamedTuple):
    """One authorised public key.

    Attributes:
        role: A `node` may be a member; a `client` may only send requests.
        name: The name of the node or client. Each of its ids begins with this name.
        key: The public key, 32 bytes.
        until: The expiry in UTC, such as `2027-01-31T12:00:00Z`; empty for none.
    """

    role: str
    name: str
    key: bytes
    until: str = ""

    def __str__(self) -> str:
        return f"{self.role} {self.name} {self.key.hex()}{self.until and f' until {self.until}'}"

    def is_expired(self, now: float) -> bool:
        """Return whether the key has expired at `now`, in seconds since 1970."""
        return bool(self.until) and utc(now) >= self.until

    @classmethod
    def parse(cls, line: str) -> "AuthorizedKey":
        """Parse one line of the file.

        Raises:
            ValueError: The line is not a valid key entry. The message says what is expected.
        """
        words = [unquote(word) for word in split_comment(line)[0].lower().split()]
        until = ""
        if len(words) > 4 and words[3] == "until":
            words, until = words[:3], _read_time(unquote(" ".join(words[4:])).upper())
        if len(words) != 3 or words[0] not in ROLES or not _NAME.fullmatch(words[1]) or not _KEY.fullmatch(words[2]):
            raise ValueError(
                "expected ROLE NAME KEY: node or client, 1 to 64 of a-z 0-9 . _ -, and 64 hexadecimal digits"
            )
        return cls(words[0], words[1], bytes.fromhex(words[2]), until)


Line = AuthorizedKey | Rule


class Authorized:
    """An immutable set of authorised keys, with their access rules.

    Attributes:
        revision: The revision of the last cluster-agreed set from which this set derives; 0 if there was none.
        unpushed: The revocations since that revision. The set no longer obeys one that an operator has taken back.
        expiring: The entries that have an expiry.
        refused: One message for each refused line of the parsed text.

    Raises:
        ValueError: A key occurs twice, or one name has both roles.
    """

    def __init__(
        self,
        entries: Iterable[AuthorizedKey] = (),
        revision: int = 0,
        rules: Iterable[Rule] = (),
        unpushed: Iterable[Line] = (),
    ) -> None:
        self.entries = tuple(entries)
        self.revision = revision
        self.rules = Rules(rules)
        self._rule_set = frozenset(self.rules.all)
        self.unpushed = tuple(dict.fromkeys(unpushed))[-_UNPUSHED_MAX:]
        self.refused: tuple[str, ...] = ()
        # A malformed deny rule fails closed: its evident intent is enforced until the operator corrects it.
        meant = [each for rule in self.rules.all if rule.effect == "deny" for each in corrections(rule)]
        self._enforced = Rules((*self.rules.all, *meant))
        self.expiring = tuple(entry for entry in self.entries if entry.until)
        if len(self.entries) > _ENTRIES_MAX or len(self.rules.all) > _RULES_MAX:
            raise ValueError(f"more than {_ENTRIES_MAX} keys or {_RULES_MAX} rules")
        self._by_key = {entry.key: entry for entry in self.entries}
        self._by_name: dict[str, list[AuthorizedKey]] = {}
        for entry in self.entries:
            others = self._by_name.setdefault(entry.name, [])
            others.append(entry)
            if others[0].role != entry.role:
                raise ValueError(f"{entry.name!r} is a {others[0].role} and a {entry.role}: give one another name")
        if len(self._by_key) != len(self.entries):
            raise ValueError("a key is there twice: each node and client needs its own")

    @classmethod
    def parse(cls, text: str, *, strict: bool = False) -> "Authorized":
        """Read the lines of a file.

        An unreadable key or allow rule grants nothing and hides no other line. It is listed in `refused`, as is each
        rule that can match nothing, and each comment that is not UTF-8.

        Args:
            strict: Whether any unreadable line refuses the whole text.

        Raises:
            ValueError: An unreadable line may be a deny rule, the text is cut off, or no key is readable.
        """
        entries: dict[bytes, AuthorizedKey] = {}
        rules, refused, unreadable = [], [], ""
        for number, line in enumerate(text.splitlines(keepends=True), 1):
            try:
                item = _read_line(line)
            except ValueError as error:
                refused.append(unreadable := f"line {number}: {error}")
                # A last line without a newline means that the text may be cut off.
                if strict or not _only_grants(line) or not line.endswith("\n"):
                    raise ValueError(unreadable) from None
                continue
            try:
                check_encoding(line)
            except ValueError as error:  # only the comment is affected, so the line counts
                refused.append(f"line {number}: {error}")
            if isinstance(item, Rule):
                rules.append(item)
                if cause := rule_error(item):
                    refused.append(f"line {number}: {cause}")
            elif item is not None and entries.setdefault(item.key, item) != item:
                raise ValueError(f"line {number}: a key is there twice: {entries[item.key].name} has it already")
        if unreadable and not entries:
            raise ValueError(unreadable)
        revision = _REVISION.search(text)
        parsed = cls(entries.values(), int(revision[1]) if revision else 0, rules, _read_unpushed(text))
        parsed.refused = tuple(refused)
        return parsed

    def merged_into(self, former: str) -> str:
        """Return this set as an edit of the file text `former`.

        Comments, blank lines and unchanged lines stay in place.
        """
        # An ordered set of the keys and rules that `former` has not shown yet. Those that remain are appended.
        missing: dict[object, None] = dict.fromkeys((*self.entries, *self.rules.all))
        lines = []
        for line in former.splitlines():
            try:
                item = _read_line(line)
            except ValueError:
                lines.append(line if _only_grants(line) else f"# unreadable: {line}")
                continue
            if item is None or item in missing:
                missing.pop(item, None)
                lines.append(line)
            # The line's key or rule is removed, but its comment stays.
            elif comment := split_comment(line)[1]:
                lines.append(comment)
        lines = [line for line in lines if not (_REVISION.match(line) or _UNPUSHED.match(line))]
        if self.revision:
            lines.insert(_HEAD.count("\n") if former.startswith(_HEAD) else 0, f"# revision {self.revision}")
        return "".join(f"{line}\n" for line in (*lines, *missing, *self._unpushed_comments()))

    def __str__(self) -> str:
        revision = f"# revision {self.revision}\n" if self.revision else ""
        lines = (*self.entries, *self.rules.all, *self._unpushed_comments())
        return _HEAD + revision + "".join(f"{line}\n" for line in lines)

    def _unpushed_comments(self) -> list[str]:
        return [f"# {_wording(line)}, not pushed: {line}" for line in self.unpushed]

    def changed(self, added: Collection[Line], removed: Collection[Line]) -> "Authorized":
        """Return this set without the lines `removed`, and with the lines `added`. Its revocations count as unpushed.

        Raises:
            ValueError: The result is no valid set.
        """
        # A key is removed whatever its expiry.
        gone = {it.key if isinstance(it, AuthorizedKey) else it for it in removed}
        entries = [it for it in self.entries if it.key not in gone]
        rules = [it for it in self.rules.all if it not in gone]
        return Authorized(
            entries=dict.fromkeys((*entries, *(it for it in added if isinstance(it, AuthorizedKey)))),
            revision=self.revision,
            rules=dict.fromkeys((*rules, *(it for it in added if isinstance(it, Rule)))),
            unpushed=(*self.unpushed, *filter(is_denial, added), *(it for it in removed if not is_denial(it))),
        )

    def obeys(self, revocation: Line) -> bool:
        """Return whether a revocation is in force in this set."""
        if isinstance(revocation, AuthorizedKey):
            return revocation.key not in self._by_key
        return (revocation in self._rule_set) == is_denial(revocation)

    def is_related(self, other: "Authorized") -> bool:
        """Return whether two sets share a key. Otherwise they belong to different clusters."""
        return not self._by_key.keys().isdisjoint(other._by_key)

    @property
    def lines(self) -> frozenset[str]:
        """The keys and rules as lines of text, for a comparison that ignores their order and the revision."""
        return frozenset(map(str, (*self.entries, *self.rules.all)))

    def deciding_rule(self, name: str, act: str, what: str) -> Rule | None:
        """Return the rule that allows or denies an action; see `Rules.deciding_rule`. None if that name has no key."""
        theirs = self._by_name.get(name)
        return None if theirs is None else self._enforced.deciding_rule(theirs[0].role, name, act, what)

    def doubts(self, services: Mapping[str, Collection[str]] | None = None) -> list[str]:
        """Return a message for each valid rule that probably misses its target. `rule_doubt` explains `services`."""
        return [it for rule in self.rules.all if (it := rule_doubt(rule, self._by_name, services))]

    def owner(self, key: bytes) -> AuthorizedKey | None:
        """Return the entry of a public key, or None if the key is not in the set."""
        return self._by_key.get(key)

    def entries_of(self, name: str) -> tuple[AuthorizedKey, ...]:
        return tuple(self._by_name.get(name, ()))

    def node_keys(self, now: float) -> tuple[bytes, ...]:
        """Return the unexpired public keys of all nodes."""
        return tuple(entry.key for entry in self.entries if entry.role == "node" and not entry.is_expired(now))

    def has_any_permission(self, name: str, acts: Collection[str]) -> bool:
        """Return whether a name may perform one of these acts on at least one subject. Deny rules are ignored."""
        theirs = self._by_name.get(name)
        if theirs is None:
            return False
        role = theirs[0].role
        rules = self.rules.applying_to(role, name)
        return role == "node" or any(rule.effect == "allow" and rule.act in (*acts, EVERYTHING) for rule in rules)


def differences(before: frozenset[str], after: frozenset[str]) -> list[str]:
    """Describe each key or rule that differs between the `Authorized.lines` of two sets."""
    return [
        f"{word} {_KEY_TAIL.sub('...', line)}"
        for word, some in (("added", after - before), ("revoked", before - after))
        for line in sorted(some)
    ]


def described(revocations: Sequence[Line]) -> list[str]:
    """Describe each revocation as `differences` does."""
    return [f"{_wording(line)} {_KEY_TAIL.sub('...', str(line))}" for line in revocations]


def utc(at: float) -> str:
    """Format seconds since 1970 as the file does. These strings sort in chronological order."""
    return time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(at))


def is_denial(line: Line) -> bool:
    """Return whether a line is a deny rule."""
    return isinstance(line, Rule) and line.effect == "deny"


def _wording(revocation: Line) -> str:
    return "added" if is_denial(revocation) else "revoked"


def _read_unpushed(text: str) -> list[Line]:
    lines = []
    for comment in _UNPUSHED.findall(text):
        with contextlib.suppress(ValueError):  # any comment is valid
            if line := _read_line(comment):
                lines.append(line)
    return lines


def _read_line(line: str) -> Line | None:
    content = split_comment(line)[0]
    if not content:
        return None
    check_encoding(content)
    return Rule.parse(content) if content.lower().startswith(("allow", "deny")) else AuthorizedKey.parse(content)


def _only_grants(line: str) -> bool:
    """Return whether a line can only add access, so that skipping it grants nothing."""
    # "deny " within the line may be a deny rule that has lost its line break.
    return line.lower().split()[0] in (*ROLES, "allow") and "deny " not in line.lower()


def _read_time(text: str) -> str:
    from datetime import UTC, datetime  # only a set with expiring keys needs it

    try:
        moment = datetime.fromisoformat(re.sub(r" ?(UTC|GMT)$", "Z", text))
        if moment.tzinfo is None:
            raise ValueError("it names no time zone")
        return moment.astimezone(UTC).isoformat(timespec="seconds").replace("+00:00", "Z")
    except (ValueError, OverflowError) as error:
        raise ValueError(f"expected ROLE NAME KEY until 2027-01-31T12:00:00Z, not {text!r}: {error}") from None
