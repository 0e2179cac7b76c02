"""Access rules: the ACL that says what each authorised key may do, as lines of text.

    allow shop call billing.>        EFFECT WHO ACT WHAT
    deny @node admin topology.set

WHO is a name, or `@node` or `@client` for every key with that role. ACT is the kind of action. WHAT is a pattern like
an event subject. Its parts are separated by dots, or by slashes for keys and locks. `*` matches one part, and a final
`>` matches one or more parts.

A deny rule overrides every allow rule. If no rule matches, a node is allowed and a client is denied. This module is
pure.
"""

import re
from collections.abc import Iterable, Mapping, Sequence
from typing import Final, NamedTuple

from fdn.values.text import trim, unquote
from fdn.values.wildcards import includes, overlap

__all__ = ("ACTS", "DEFAULTS", "EVERYTHING", "Rule", "Rules", "prefix_pattern", "split_comment")

ACTS: Final[Mapping[str, str]] = {  # each act, with the separator of its subjects' parts
    "call": ".",  # a method; casts and streams, too
    "serve": ".",  # a service
    "publish": ".",  # a subject
    "subscribe": ".",  # a pattern
    "read": "/",  # a key of the key-value store
    "write": "/",  # a key of the key-value store
    "hold": "/",  # lock/NAME, election/NAME, semaphore/NAME, barrier/NAME or queue/NAME
    "admin": ".",  # a system request, without `fdn.`: topology.set
}
EVERYTHING: Final = "all"  # any act; WHAT must then be `>`
_EFFECTS: Final = ("allow", "deny")
_WHO: Final = re.compile(r"@node|@client|[a-z0-9._-]{1,64}")
_WHAT_MAX: Final = 1024


class Rule(NamedTuple):
    """One access rule.

    Attributes:
        effect: `allow` or `deny`.
        who: A name, or `@` and a role.
        act: One of `ACTS`, or `all`.
        what: A pattern of subjects.
    """

    effect: str
    who: str
    act: str
    what: str

    def __str__(self) -> str:
        return " ".join(self)

    @classmethod
    def parse(cls, line: str) -> "Rule":
        """Parse one line. `fdn.keys.rule_validation` checks whether its pattern can match anything.

        Raises:
            ValueError: The line is not a rule. The message says what is expected.
        """
        words = split_comment(line)[0].split(None, 3)
        if len(words) != 4 or words[0].lower() not in _EFFECTS:
            raise ValueError("expected allow or deny, and WHO ACT WHAT")
        effect, who, act = (unquote(word).lower() for word in words[:3])
        # WHAT keeps its letter case, unlike the other words.
        rule = cls(effect, who, act, unquote(words[3]) or words[3])
        if not _WHO.fullmatch(rule.who):
            raise ValueError(f"{rule.who!r} is not a valid WHO: expected a name, @node or @client")
        if rule.act not in ACTS and rule.act != EVERYTHING:
            raise ValueError(f"{rule.act!r} is not a valid ACT: expected {', '.join(ACTS)} or {EVERYTHING}")
        if rule.act == EVERYTHING and rule.what != ">":
            raise ValueError(f"{EVERYTHING} covers everything: expected > after it, not {rule.what!r}")
        if len(rule.what) > _WHAT_MAX or not rule.what.isprintable() or ">" in rule._parts()[:-1]:
            raise ValueError(f"{rule.what[:100]!r} is not a pattern: > must come last, at most {_WHAT_MAX} characters")
        return rule

    def covers(self, act: str, what: str) -> bool:
        """Return whether this rule matches every subject of `what`, which may itself be a pattern."""
        if self.act != act:
            return self.act == EVERYTHING
        return includes(self.what, what, ACTS[act])

    def overlaps(self, act: str, what: str) -> bool:
        """Return whether this rule matches at least one subject of `what`, which may itself be a pattern."""
        if self.act != act:
            return self.act == EVERYTHING
        return overlap(self.what, what, ACTS[act])

    def _parts(self) -> list[str]:
        return self.what.split(ACTS.get(self.act, "."))


DEFAULTS: Final = {  # by role: the rule that applies if no other rule matches
    "node": Rule("allow", "@node", EVERYTHING, ">"),
    "client": Rule("deny", "@client", EVERYTHING, ">"),
}


class Rules:
    """An immutable set of rules. Their order is irrelevant: a deny rule overrides every allow rule.

    Attributes:
        all: The rules in the order of the file.
        denied: The names and roles that occur in a deny rule.
    """

    def __init__(self, rules: Iterable[Rule] = ()) -> None:
        self.all = tuple(rules)
        self.denied = frozenset(rule.who for rule in self.all if rule.effect == "deny")

    def applying_to(self, role: str, name: str) -> Sequence[Rule]:
        """Return the rules that apply to a name, or to the role of its key."""
        return [rule for rule in self.all if rule.who in (name, f"@{role}")]

    def deciding_rule(self, role: str, name: str, act: str, what: str) -> Rule:
        """Return the rule that allows or denies an action. Its `effect` says which.

        Args:
            role: The role of the key: `node` or `client`.
            name: The name of the key's owner.
            act: One of `ACTS`.
            what: The subject of the act. A pattern is allowed only if all its subjects are.
        """
        rules = self.applying_to(role, name)
        for rule in rules:
            if rule.effect == "deny" and rule.overlaps(act, what):
                return rule
        for rule in rules:
            if rule.effect == "allow" and rule.covers(act, what):
                return rule
        return DEFAULTS[role]


def prefix_pattern(prefix: str) -> str:
    """Return a pattern for all keys with this prefix. It is wider if the prefix ends in the middle of a part."""
    return f"{prefix.rpartition('/')[0]}/>" if "/" in prefix else ">"


def split_comment(line: str) -> tuple[str, str]:
    """Split a line into content and comment. In a rule about keys or locks, `issue #5` is content."""
    line = trim(line)
    words = line.lower().split()
    # Subjects that are separated by slashes may contain blanks. There, a `#` begins a comment only after two blanks or
    # a tab, or if it stands alone.
    has_blanks = len(words) > 2 and ACTS.get(words[2]) == "/"
    comment = re.search(r"^#|(\s\s|\t)#|\s#(\s|$)" if has_blanks else r"(^|\s)#", line)
    return (line[: comment.start()].rstrip(), line[comment.start() :].lstrip()) if comment else (line, "")
