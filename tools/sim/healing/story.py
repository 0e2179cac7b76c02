"""The script of one seed of `sim healing`: services, releases, at most one guilty fault, and troubles.

A guilty fault is a release or an instance that harms calls. A trouble is an independent harm that no remedy ends. The
story is fixed before the nodes start, so no trouble depends on the healer. Times are seconds from the first call.
"""

import dataclasses
import math
import random
from collections.abc import Iterator, Mapping, Sequence
from typing import Final, Literal

__all__ = ("WAYS", "BadInstance", "Mistake", "Release", "Service", "Story", "Trouble", "Value", "draw")

Value = float | str | bool

_NAMES: Final = ("web", "orders", "stock")
# The callees of each service. The outside calls only `web`.
_GRAPHS: Final[Sequence[Mapping[str, tuple[str, ...]]]] = (
    *[{"web": ()}] * 3,
    *[{"web": ("orders",), "orders": ()}] * 5,
    {"web": ("orders",), "orders": ("stock",), "stock": ()},
    {"web": ("orders", "stock"), "orders": (), "stock": ()},
)
_GUILT: Final = {
    "nothing": 36,
    "failing release": 16,
    "slow release": 7,
    "short timeout": 12,
    "kill switch": 9,
    "broken instance": 10,
    "slow instance": 10,
}
_TROUBLES: Final = {"outage": 4, "slow database": 2, "malformed requests": 2, "big requests": 2, "many requests": 1}
WAYS: Final = ("a rollback", "an unset", "the earlier value", "an aborted trial")
_WARM_S: Final = 20.0  # of good calls, from which the nodes learn the usual latency
_TROUBLE_S_MAX: Final = 80.0  # unless the trouble never ends


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Service:
    """A service, the nodes of its instances, and the usual time of its own work."""

    name: str
    nodes: tuple[str, ...]
    callees: tuple[str, ...]
    work_s: float


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Release:
    """An operator's release of one path.

    Attributes:
        repeats_after_s: The operator makes the release again, this long after any node has lost it. None is never.
    """

    at_s: float
    path: str
    value: Value
    is_guilty: bool = False
    repeats_after_s: float | None = None


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Mistake:
    """A wrong price, which hurts no call, and the operator's way to revoke it.

    Attributes:
        way: An entry of `WAYS`. An aborted trial stages the wrong price again, after a release has replaced it.
        lasts_s: The time until the revocation.
        ends_in_trial: Whether the operator revokes the price sooner, when the healer has begun a trial.
        next_after_s: The time from the revocation to the release of a new price. None is never.
        is_settled: Whether the wrong price is no suspect itself, as if it were old. Its release is marked.
    """

    at_s: float
    path: str
    way: str
    lasts_s: float
    ends_in_trial: bool
    next_after_s: float | None
    is_settled: bool


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class BadInstance:
    """An instance that fails or is slow from `at_s` on, for a reason of its own."""

    at_s: float
    service: str
    node: str
    failing_share: float = 0.0
    delay_s: float = 0.0


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Trouble:
    """A harm that no remedy ends.

    Attributes:
        kind: A key of `_TROUBLES`. The database serves all instances alike, and requests come from one more caller.
        strength: The share of the calls that an outage fails, or the further requests for each ordinary one.
        aim: How the further requests choose an instance.
        node: The instance that `aim="node"` chooses.
    """

    at_s: float
    lasts_s: float
    kind: str
    service: str
    strength: float
    aim: Literal["any", "node", "key"]
    node: str

    def is_on(self, now_s: float) -> bool:
        """Return whether the trouble has begun, and has not ended."""
        return self.at_s <= now_s < self.at_s + self.lasts_s


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Story:
    """All that happens to a cluster.

    Attributes:
        guilt: A key of `_GUILT`, or `slow move`: the release of a slower database.
        guilty_at_s: The start of the guilty fault, if there is one.
        caller: The node that makes the outside's calls.
        operator: The node through which the operator releases.
    """

    seed: int
    nodes: tuple[str, ...]
    services: Mapping[str, Service]
    calls_per_s: float
    caller: str
    operator: str
    guilt: str
    guilty_at_s: float
    releases: Sequence[Release]
    bad_instance: BadInstance | None
    troubles: Sequence[Trouble]
    mistake: Mistake | None = None

    @property
    def guilty_release(self) -> Release | None:
        """The release that hurts calls."""
        return next((it for it in self.releases if it.is_guilty), None)

    @property
    def has_remedy(self) -> bool:
        """Whether the healer must end the guilty fault. A kill switch, a move and a last instance must stay."""
        if self.bad_instance is not None:
            return len(self.services[self.bad_instance.service].nodes) > 1
        return self.guilt not in ("nothing", "kill switch", "slow move")

    @property
    def last_change_s(self) -> float:
        """The time of the last planned start or end of anything."""
        ends = [it.at_s + (it.lasts_s if math.isfinite(it.lasts_s) else _TROUBLE_S_MAX / 2) for it in self.troubles]
        return max([self.guilty_at_s, *ends, *(it.at_s for it in self.releases)])

    def lines(self) -> Iterator[str]:
        """Describe the story."""
        yield f"seed {self.seed}: guilty is {self.guilt}; {self.caller} calls web {self.calls_per_s:g} times a second"
        for it in (*self.services.values(), *self.releases, self.mistake, self.bad_instance, *self.troubles):
            if it is not None:
                yield f"  {it}"


def draw(seed: int) -> Story:
    """Return the story of a seed."""
    rng = random.Random(f"{seed} healing")
    guilt = _weighted(rng, _GUILT)
    nodes = tuple(f"n{number + 1}" for number in range(rng.choice((1, 2, 2, 3, 3, 3, 3, 4, 4))))
    graph = rng.choice([it for it in _GRAPHS if len(it) > 1 or guilt != "short timeout"])
    services = {
        name: Service(name=name, nodes=_place(rng, nodes), callees=callees, work_s=rng.choice((0.004, 0.01, 0.02)))
        for name, callees in graph.items()
    }
    at_s = round(_WARM_S + rng.choice((0, 0, 0, 10, 40)) + rng.uniform(0, 4), 2)
    victim = rng.choice([it for it in services.values() if it.callees or guilt != "short timeout"])
    operator_rng = random.Random(f"{seed} operator")  # of its own, so that it changes nothing else in a story
    mistake = _mistake(operator_rng, at_s, victim, len(nodes)) if operator_rng.random() < 0.5 else None
    is_move = guilt == "nothing" and operator_rng.random() < 0.25
    guilty = _guilty_release(rng, guilt, at_s, victim)
    is_innocent = guilt == "nothing"
    releases = _harmless_releases(rng, rng.choice((1, 1, 2, 3) if is_innocent else (0, 1, 1, 2, 3)), at_s, victim)
    if guilty is not None:  # a later release of its path would be the operator's own repair
        releases = [guilty, *(it for it in releases if it.path != guilty.path or it.at_s < at_s - 1)]
    troubles = [
        _trouble(rng, at_s, rng.choice([victim, *services.values()]))
        for _ in range(rng.choice((1, 1, 2, 3) if is_innocent else (0, 0, 0, 1, 1, 2)))
    ]
    if is_move:
        guilt = "slow move"
        troubles = operator_rng.choice(([], troubles))  # most troubles fail calls, which permits an experiment
        releases.append(Release(at_s=at_s, path=f"{victim.name}.database", value="far", is_guilty=True))
    return Story(
        seed=seed,
        nodes=nodes,
        services=services,
        calls_per_s=max(len(it.nodes) for it in services.values()) + rng.choice((1, 2)),
        caller=rng.choice(nodes),
        operator=rng.choice(nodes),
        guilt=guilt,
        guilty_at_s=at_s,
        releases=sorted(releases, key=lambda it: it.at_s),
        bad_instance=_bad_instance(rng, guilt, at_s, victim),
        troubles=sorted(troubles, key=lambda it: it.at_s),
        mistake=mistake,
    )


def _weighted(rng: random.Random, weights: Mapping[str, int]) -> str:
    return rng.choices([*weights], [*weights.values()])[0]


def _place(rng: random.Random, nodes: Sequence[str]) -> tuple[str, ...]:
    count = rng.choice((len(nodes), rng.randint(1, len(nodes))))
    return tuple(sorted(rng.sample(nodes, count)))


def _guilty_release(rng: random.Random, guilt: str, at_s: float, victim: Service) -> Release | None:
    harms: dict[str, tuple[str, Value]] = {
        "failing release": ("failing_share", rng.choice((1.0, 1.0, 0.5))),
        "slow release": ("delay_s", rng.choice((0.8, 1.5))),
        "short timeout": ("timeout_s", 0.002),
        "kill switch": ("is_on", False),
    }
    if guilt not in harms:
        return None
    field, value = harms[guilt]
    repeats_after_s = rng.choice((0.5, 3.0, 15.0)) if guilt == "kill switch" else None
    path = f"{victim.name}.{field}"
    return Release(at_s=at_s, path=path, value=value, is_guilty=True, repeats_after_s=repeats_after_s)


def _harmless_releases(rng: random.Random, count: int, near_s: float, victim: Service) -> list[Release]:
    releases = []
    for number in range(count):
        at_s = rng.choice((rng.uniform(5, near_s), near_s + rng.uniform(-4, 4), near_s + rng.uniform(0, 25)))
        reader = rng.choice((victim.name, victim.name, victim.name, *_NAMES))  # a service that is absent reads nothing
        values: dict[str, Value] = {"banner": f"sale {number}", "timeout_s": 6.0 + number, "colour": f"#{number}"}
        field = rng.choice([*values])
        release = Release(
            at_s=round(at_s, 2),
            path=f"{reader}.{field}",
            value=values[field],
            repeats_after_s=rng.choice((None, None, None, None, None, 2.0)),
        )
        releases.append(release)
    return releases


def _mistake(rng: random.Random, near_s: float, victim: Service, nodes: int) -> Mistake:
    ends_in_trial = rng.random() < 0.25
    return Mistake(
        at_s=round(rng.uniform(2, near_s), 2),
        path=f"{victim.name}.cents",
        way=rng.choice((WAYS[0], *(WAYS if nodes > 1 else WAYS[:-1]))),  # a trial needs two nodes
        lasts_s=round(near_s + 15 if ends_in_trial else rng.uniform(1, 10), 2),
        ends_in_trial=ends_in_trial,
        next_after_s=rng.choice((None, None, 2.0)),
        is_settled=rng.random() < 0.7,
    )


def _bad_instance(rng: random.Random, guilt: str, at_s: float, victim: Service) -> BadInstance | None:
    bad = BadInstance(at_s=at_s, service=victim.name, node=rng.choice(victim.nodes))
    if guilt == "broken instance":
        return dataclasses.replace(bad, failing_share=rng.choice((1.0, 0.6)))
    return dataclasses.replace(bad, delay_s=rng.choice((0.3, 1.0))) if guilt == "slow instance" else None


def _trouble(rng: random.Random, near_s: float, service: Service) -> Trouble:
    lasts_s = rng.choice((rng.uniform(4, 20), _TROUBLE_S_MAX ** rng.random()))
    return Trouble(
        at_s=round(near_s + rng.uniform(-5, 20), 2),
        lasts_s=math.inf if rng.random() < 0.08 else round(lasts_s, 2),
        kind=_weighted(rng, _TROUBLES),
        service=service.name,
        strength=rng.choice((1.0, 1.0, 0.4)),
        aim=rng.choice(("any", "node", "node", "key")),
        node=rng.choice(service.nodes),
    )
