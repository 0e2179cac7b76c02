"""Match expressions, which filter and rank instances: `gpu & version>=1.2 & (zone=eu | zone=us) & ssd?`.

A bare word tests for a capability, or a label of that name. A node's tags are the default labels of its services.
`name=value` compares a label, or one of the fields `version`, `weight`, `load`, `health`, `status`, `node` and
`service`. `<`, `<=`, `>` and `>=` use version order, so integers compare numerically; `load` and negative numbers
compare as decimals. `*` in a value is a wildcard. `&` (or a comma) is and, `|` is or, and `!` is not. A `?` after a
term makes it a preference: an instance that fails it matches, but ranks lower.
"""

import functools
import operator
import re
from collections.abc import Callable, Iterable
from decimal import Decimal
from fnmatch import translate
from typing import Final, NamedTuple

from fdn.errors import BadRequest
from fdn.registry.instance import HEALTH_RANK, Instance, with_variant
from fdn.registry.versions import version_key

__all__ = ("Match", "parse_match", "resolve_names")

_Test = Callable[[Instance], bool]
_CHARACTERS_MAX: Final = 500
_NESTED_MAX: Final = 16
_KEPT_MAX: Final = 512
# Three groups: 1 is a bare word, 2 is the text within double quotes (also a "word"), and 3 is a "sign".
_TOKENS: Final = re.compile(r"""\s*(?:([\w.:/*+-]+)|"([^"]*)"|(<=|>=|!=|==|[<>=&|!(),?]))""")
# A quoted text, or else, as group 1, a comparison of `node` or `service`.
_NAME_TERMS: Final = re.compile(r""""[^"]*"|(?<![\w.:/*+-])((?:node|service)\s*[<>!=]=?\s*(?:[\w.:/*+-]+|"[^"]*"))""")
_ORDER_OPERATORS: Final = {"<": operator.lt, "<=": operator.le, ">": operator.gt, ">=": operator.ge}
_Read = Callable[[Instance], str | None]
_FIELDS: Final[dict[str, _Read]] = {
    "version": lambda instance: instance.version,
    "weight": lambda instance: str(instance.weight),
    "load": lambda instance: str(instance.load),
    "health": lambda instance: instance.health.value,
    "status": lambda instance: instance.status,
    "node": lambda instance: instance.node_name,
    "service": lambda instance: instance.service,
}
_CHANGING_FIELDS: Final = frozenset({"weight", "load", "health", "status"})
_NUMBER: Final = re.compile(r"-?(\d*\.)?\d+")


class _Ordering(NamedTuple):
    """One term of an expression that orders a label against a number, such as `cost<0.3`."""

    name: str
    sign: str
    wanted: str

    def check(self, instance: Instance) -> None:
        """Raise if the instance's label gives one result as a number, and another as a version."""
        has, compare = _label(instance, self.name) or "", _ORDER_OPERATORS[self.sign]
        if not _NUMBER.fullmatch(has) or _are_no_versions(has, self.wanted):
            return
        if compare(Decimal(has), Decimal(self.wanted)) != compare(version_key(has), version_key(self.wanted)):
            raise BadRequest(
                f"{self.name}{self.sign}{self.wanted} has two readings: {instance.service} has {self.name}={has}, "
                "which compares differently as a number and as a version",
                hint="write a version with three parts, such as 3.9.0, or give all numbers equally many decimals, "
                "such as 0.25 and 0.30",
            )


class Match:
    """A parsed match expression."""

    __slots__ = ("_orderings", "_preferences", "_test", "text")

    def __init__(
        self, text: str, test: _Test, preferences: tuple[_Test, ...], orderings: tuple[_Ordering, ...]
    ) -> None:
        self.text = text
        self._test = test
        self._preferences = preferences
        self._orderings = orderings

    @property
    def has_preferences(self) -> bool:
        """Whether the expression has preferences, which rank some matching instances above others."""
        return bool(self._preferences)

    def select(self, instances: Iterable[Instance]) -> list[Instance]:
        """Return the instances that match.

        Raises:
            BadRequest: A label compares differently as a number and as a version.
        """
        tested = list(instances)
        for ordering in self._orderings:
            for instance in tested:
                ordering.check(instance)
        return list(filter(self.test, tested))

    def test(self, instance: Instance) -> bool:
        """Return whether an instance matches, or any of its variants."""
        if instance.variants:
            return any(self._test(with_variant(instance, it)) for it in instance.variants)
        return self._test(instance)

    def score(self, instance: Instance) -> int:
        """Return the number of preferences that an instance fulfils, or its best matching variant."""
        if instance.variants:
            variants = (with_variant(instance, it) for it in instance.variants)
            return max(map(self.score, filter(self._test, variants)), default=0)
        return sum([preference(instance) for preference in self._preferences])

    def rank(self, instance: Instance) -> tuple[int, int, int, float, str, str, str]:
        """The sort key of a matching instance, best first: availability, then preferences, health and load."""
        return (
            not instance.is_well,
            -self.score(instance),
            HEALTH_RANK[instance.health],
            instance.load,
            instance.service,
            instance.node,
            instance.client,
        )


@functools.lru_cache(_KEPT_MAX)
def parse_match(text: str, *, is_routed: bool = False) -> Match:
    """Parse an expression, with a cache.

    Args:
        is_routed: Whether a caller has already chosen the node. Terms on fields that change, such as `load`, then pass.

    Raises:
        BadRequest: The expression has a syntax error. A caret marks the position.
    """
    return _Parser(text, is_routed).read()


def resolve_names(text: str, instance: Instance) -> str:
    """Return an expression in which each comparison of `node` or `service` is replaced by its result for `instance`.

    A gateway forwards this expression, because the caller's names do not hold in another cluster.
    """

    def resolve(found: re.Match[str]) -> str:
        if found[1] is None:
            return found[0]
        return "node=*" if parse_match(found[1]).test(instance) else "node!=*"

    return _NAME_TERMS.sub(resolve, text)


def _label(instance: Instance, name: str) -> str | None:
    return instance.labels.get(name, instance.node_tags.get(name))


def _are_no_versions(one: str, other: str) -> bool:
    """Return whether two texts are numbers, and a minus or a leading point shows that they are no versions."""
    return (one[:1] in "-." or other[:1] in "-.") and bool(_NUMBER.fullmatch(one) and _NUMBER.fullmatch(other))


class _Parser:
    """A recursive-descent parser over tokens of (kind, text, position)."""

    def __init__(self, text: str, is_routed: bool) -> None:
        self._text = text
        self._is_routed = is_routed
        self._is_negated = False
        if len(text) > _CHARACTERS_MAX:
            raise BadRequest(f"a match of {len(text)} characters", hint=f"expected at most {_CHARACTERS_MAX}")
        self._tokens = self._split()
        # The index of the next token. The last token is always of the kind "end", which is never consumed.
        self._at = 0
        self._nested = 0
        self._preferences: list[_Test] = []
        self._orderings: list[_Ordering] = []

    def read(self) -> Match:
        test = self._any_of()
        kind, found, position = self._tokens[self._at]
        if kind != "end":
            raise self._error(f"expected & or | before {found!r}", position)
        return Match(self._text, test, tuple(self._preferences), tuple(self._orderings))

    def _any_of(self) -> _Test:
        tests = [self._all_of()]
        while self._take("|"):
            tests.append(self._all_of())
        return tests[0] if len(tests) == 1 else lambda instance: any(test(instance) for test in tests)

    def _all_of(self) -> _Test:
        tests = [self._preference()]
        while self._take("&", ","):
            tests.append(self._preference())
        if len(tests) == 1:
            return tests[0]

        def all_of(instance: Instance) -> bool:
            for test in tests:  # noqa: SIM110  a generator costs more than the tests
                if not test(instance):
                    return False
            return True

        return all_of

    def _preference(self) -> _Test:
        test = self._term()
        if not self._take("?"):
            return test
        self._preferences.append(test)
        # A preference only ranks, so as a filter it passes every instance.
        return lambda instance: True

    def _term(self) -> _Test:
        if self._take("!"):
            self._is_negated = not self._is_negated
            test = self._term()
            self._is_negated = not self._is_negated
            return lambda instance: not test(instance)
        kind, found, position = self._tokens[self._at]
        if self._take("("):
            self._nested += 1
            if self._nested > _NESTED_MAX:
                raise self._error(f"expected at most {_NESTED_MAX} ( within one another", position)
            test = self._any_of()
            self._nested -= 1
            if not self._take(")"):
                raise self._error("expected )", self._tokens[self._at][2])
            return test
        if kind != "word":
            raise self._error(f"expected a name, found {found!r}" if found else "expected a name", position)
        self._at += 1
        for sign in ("=", "==", "!=", *_ORDER_OPERATORS):
            if self._take(sign):
                return self._comparison(found, sign)
        return lambda instance: found in instance.capabilities or _label(instance, found) is not None

    def _comparison(self, name: str, sign: str) -> _Test:
        kind, wanted, position = self._tokens[self._at]
        if kind != "word":
            raise self._error(f"expected a value after {name}{sign}", position)
        self._at += 1
        if self._is_routed and name in _CHANGING_FIELDS:
            passes = not self._is_negated
            return lambda instance: passes
        read: _Read = _FIELDS.get(name) or (lambda instance: _label(instance, name))
        if sign in _ORDER_OPERATORS:
            compare, bound = _ORDER_OPERATORS[sign], version_key(wanted)
            if name == "load" and _NUMBER.fullmatch(wanted):
                load = float(wanted)
                return lambda instance: compare(instance.load, load)
            if name not in _FIELDS and _NUMBER.fullmatch(wanted):
                self._orderings.append(_Ordering(name, sign, wanted))

            def in_order(instance: Instance) -> bool:
                if not (has := read(instance)):
                    return False
                if _are_no_versions(has, wanted):
                    return bool(compare(Decimal(has), Decimal(wanted)))
                return bool(compare(version_key(has), bound))

            return in_order
        if "*" in wanted:
            # Escape `[` and `?`, so that `*` is the only wildcard of `fnmatch.translate`.
            fits = re.compile(translate(wanted.replace("[", "[[]").replace("?", "[?]"))).match
            equal: _Test = lambda instance: fits(read(instance) or "") is not None  # noqa: E731
        elif name == "version":
            exactly = version_key(wanted)
            equal = lambda instance: version_key(instance.version) == exactly  # noqa: E731
        else:
            equal = lambda instance: read(instance) == wanted  # noqa: E731
        return equal if sign != "!=" else lambda instance: not equal(instance)

    def _take(self, *signs: str) -> bool:
        """Consume the next token if it is one of `signs`, and return whether it was."""
        kind, found, _ = self._tokens[self._at]
        if kind == "sign" and found in signs:
            self._at += 1
            return True
        return False

    def _split(self) -> list[tuple[str, str, int]]:
        tokens, at, end = [], 0, len(self._text.rstrip())
        while at < end:
            found = _TOKENS.match(self._text, at)
            if found is None:
                at += len(self._text[at:]) - len(self._text[at:].lstrip())
                raise self._error(f"{self._text[at]!r} means nothing here", at)
            group = found.lastindex or 0
            tokens.append(("sign" if group == 3 else "word", found[group], found.start(group)))
            at = found.end()
        return [*tokens, ("end", "", end)]

    def _error(self, what: str, position: int) -> BadRequest:
        shown = self._text.replace("\n", " ").replace("\t", " ")
        return BadRequest(
            f"this match cannot be read: {what}", hint=f"here:\n  {shown}\n  {' ' * position}^", position=position
        )
