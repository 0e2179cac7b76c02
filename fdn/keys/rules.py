"""Access rules: what each authorised key may do, as readable lines of text.

    allow shop call billing.>        EFFECT WHO ACT WHAT
    deny @node admin topology.set

WHO is a name, or `@node` or `@client`: every holder of a key with that role. WHAT is a pattern as for events: parts
joined by dots, and of keys and locks by slashes; `*` is one part, `>` at the end is the rest, at least one. Pure: no
file is touched.
"""

import re
from collections.abc import Iterable, Mapping, Sequence
from typing import Final, NamedTuple

from fdn.values.text import trim, unquote

__all__ = ("ACTS", "DEFAULTS", "EVERYTHING", "Rule", "Rules", "beginning", "split_comment")

ACTS: Final[Mapping[str, str]] = {  # and what joins the parts of what they are done to
    "call": ".",  # a method; casts and streams, too
    "serve": ".",  # a service
    "publish": ".",  # a subject
    "subscribe": ".",  # a pattern
    "read": "/",  # a key of the key-value store
    "write": "/",  # likewise
    "hold": "/",  # lock/NAME, election/NAME, semaphore/NAME, barrier/NAME or queue/NAME
    "admin": ".",  # a system request, without `fdn.`: topology.set
}
EVERYTHING: Final = "all"  # any act; WHAT is `>` then
_EFFECTS: Final = ("allow", "deny")
_WHO: Final = re.compile(r"@node|@client|[a-z0-9._-]{1,64}")
_WHAT_MAX: Final = 1024


class Rule(NamedTuple):
    """One line.

    Attributes:
        effect: `allow` or `deny`.
        who: A name, or `@` and a role.
        act: One of `ACTS`, or `all`.
        what: A pattern.
    """

    effect: str
    who: str
    act: str
    what: str

    def __str__(self) -> str:
        return " ".join(self)

    @classmethod
    def parse(cls, line: str) -> "Rule":
        """Read one line. `fdn.keys.patterns` judges whether its pattern can match.

        Raises:
            ValueError: It is none; says what is expected.
        """
        words = split_comment(line)[0].split(None, 3)
        if len(words) != 4 or words[0].lower() not in _EFFECTS:
            raise ValueError("expected allow or deny, and WHO ACT WHAT")
        effect, who, act = (unquote(word).lower() for word in words[:3])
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
        """Whether all that `what` stands for is meant, which may be a pattern itself."""
        if self.act != act:
            return self.act == EVERYTHING
        asked, mine = what.split(ACTS[act]), self._parts()
        for place, part in enumerate(mine):
            if part == ">":
                return len(asked) > place
            if place == len(asked) or asked[place] == ">" or part not in ("*", asked[place]):
                return False
        return len(asked) == len(mine)

    def touches(self, act: str, what: str) -> bool:
        """Whether anything that `what` stands for is meant."""
        if self.act != act:
            return self.act == EVERYTHING
        asked, mine = what.split(ACTS[act]), self._parts()
        for one, other in zip(asked, mine, strict=False):
            if ">" in (one, other):
                return True
            if one != other and "*" not in (one, other):
                return False
        return len(asked) == len(mine)

    def _parts(self) -> list[str]:
        return self.what.split(ACTS.get(self.act, "."))


DEFAULTS: Final = {  # for what no rule speaks of
    "node": Rule("allow", "@node", EVERYTHING, ">"),
    "client": Rule("deny", "@client", EVERYTHING, ">"),
}


class Rules:
    """An immutable set of rules, whose order means nothing: a deny rule overrides every allow rule.

    Attributes:
        all: As they stand in the file.
        denied: The names and roles that a deny rule names.
    """

    def __init__(self, rules: Iterable[Rule] = ()) -> None:
        self.all = tuple(rules)
        self.denied = frozenset(rule.who for rule in self.all if rule.effect == "deny")

    def about(self, role: str, name: str) -> Sequence[Rule]:
        """Return the rules that apply to a name, or to the role of its key."""
        return [rule for rule in self.all if rule.who in (name, f"@{role}")]

    def judge(self, role: str, name: str, act: str, what: str) -> Rule:
        """Return the rule that allows or denies an action. Its `effect` says which.

        Args:
            role: Of the key: `node` or `client`.
            name: Whose it is.
            act: One of `ACTS`.
            what: What it is to be done to. A pattern is allowed if all that it stands for is.
        """
        rules = self.about(role, name)
        for rule in rules:
            if rule.effect == "deny" and rule.touches(act, what):
                return rule
        for rule in rules:
            if rule.effect == "allow" and rule.covers(act, what):
                return rule
        return DEFAULTS[role]


def beginning(prefix: str) -> str:
    """The pattern of all keys that begin so; wider where a prefix ends within a part."""
    return f"{prefix.rpartition('/')[0]}/>" if "/" in prefix else ">"


def split_comment(line: str) -> tuple[str, str]:
    """The content of a line, and its comment. In a rule about keys or locks, `issue #5` is content."""
    line = trim(line)
    words = line.lower().split()
    has_blanks = len(words) > 2 and ACTS.get(words[2]) == "/"
    comment = re.search(r"^#|(\s\s|\t)#|\s#(\s|$)" if has_blanks else r"(^|\s)#", line)
    return (line[: comment.start()].rstrip(), line[comment.start() :].lstrip()) if comment else (line, "")
