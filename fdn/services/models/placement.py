"""Replica placement and traffic splitting for models, computed from the registry's labels. Pure.

Every node ranks the candidate nodes by rendezvous hashing on the model's name. All nodes therefore pick the same next
node to load. Light traffic gathers on the first replicas, so that the others become idle and unload.
"""

import collections
import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from fdn.registry.instance import Instance
from fdn.runtime.data.send_options import rank_by

__all__ = (
    "MODEL_LABEL",
    "STATES",
    "ReplicaPlacement",
    "cost_of",
    "placements",
    "replica_label",
    "should_leave",
    "should_load",
    "traffic_shares",
    "versions_in_order",
)

MODEL_LABEL: Final = "model"
STATES: Final = ("loaded", "loading", "leaving", "unloaded", "failed")  # in the order in which routers prefer them
_LABEL: Final = "replica"
_SLOW_FACTOR: Final = 2.0  # a replica counts as slow from here; smaller differences come from the mix of inputs


@dataclass(frozen=True, slots=True)
class ReplicaPlacement:
    """One version of a model on one node, as the registry shows it.

    Attributes:
        wants: The number of replicas that this busy replica asks for, or 0.
        share: The version's declared share of the traffic, or None.
        revision: 0 unless the node has the declared path of the weights. It rises when the node loads changed files.
        weights_id: Identifies the files that this node has loaded from the declared path for this version, or 0.
    """

    node: str
    version: str
    state: str
    wants: int = 0
    share: float | None = None
    revision: int = 0
    weights_id: int = 0


def replica_label(placed: ReplicaPlacement) -> tuple[str, str]:
    """Return the name and value of the label that `placements` reads."""
    wants = f" wants={placed.wants}" if placed.wants else ""
    share = "" if placed.share is None else f" share={placed.share:g}"
    revision = f" revision={placed.revision}" if placed.revision else ""
    weights = f" weights={placed.weights_id}" if placed.weights_id else ""
    return f"{_LABEL}/{placed.version}".removesuffix("/"), placed.state + wants + share + revision + weights


def placements(model: str, instances: Iterable[Instance]) -> dict[str, list[ReplicaPlacement]]:
    """Return the candidate replicas of each version, in rank order. Unhealthy nodes count only if none is healthy."""
    # `beyond` is None for the instances of this cluster.
    local = [it for it in instances if it.beyond is None and MODEL_LABEL in it.labels]
    rank, found = rank_by(model), collections.defaultdict[str, list[ReplicaPlacement]](list)
    for instance in sorted([it for it in local if it.is_well] or local, key=lambda it: rank(it.node)):
        for label, text in instance.labels.items():
            kind, _, version = label.partition("/")
            state, *words = text.split(" ")
            if kind == _LABEL and state in STATES:
                numbers = {name: _number(value) for name, _, value in (word.partition("=") for word in words)}
                placed = ReplicaPlacement(
                    node=instance.node,
                    version=version,
                    state=state,
                    wants=int(numbers.get("wants", 0)),
                    share=numbers.get("share"),
                    revision=int(numbers.get("revision", 0)),
                    weights_id=int(numbers.get("weights", 0)),
                )
                found[version].append(placed)
    return dict(sorted(found.items()))


def traffic_shares(versions: Mapping[str, Sequence[ReplicaPlacement]]) -> dict[str, float]:
    """Return each version's share of the calls. Versions without a declared share divide the rest by their nodes."""
    # A node that has just started publishes 0 until it has called its `share` function.
    declared = {name: next((it.share for it in placed if it.share != 0), 0.0) for name, placed in versions.items()}
    rest = max(0.0, 1 - sum(share or 0 for share in declared.values()))
    nodes = sum(len(versions[name]) for name, share in declared.items() if share is None)
    shares = {name: rest * len(versions[name]) / nodes if it is None else it for name, it in declared.items()}
    total = sum(shares.values())
    return {name: share / total if total else 0.0 for name, share in shares.items()}


def versions_in_order(shares: Mapping[str, float], point: float) -> list[str]:
    """Return the version that `point`, from 0 to 1, selects by share, then the other versions with a share."""
    names = [name for name, share in shares.items() if share]
    for index, name in enumerate(names):
        if (point := point - shares[name]) < 0:
            return names[index:] + names[:index]
    return names


def cost_of(work: float, unit_s: float, best_unit_s: float) -> float:
    """Scale `work` by how much slower a replica is than the fastest. A small difference is ignored.

    `unit_s` and `best_unit_s` are seconds per token, and 0 if unknown.
    """
    return work * unit_s / best_unit_s if 0 < best_unit_s * _SLOW_FACTOR < unit_s else work


def should_load(node: str, placed: Sequence[ReplicaPlacement], fewest: int, most: float) -> bool:
    """Return whether `node` should load: replicas are missing or most ask for one more, and it is next in rank."""
    held = [it for it in placed if it.state in ("loaded", "loading", "leaving")]
    is_busy = 2 * sum(it.wants > len(held) for it in held) > len(held)
    # `is_busy` adds one replica.
    missing = min(max(fewest, len(held) + is_busy), most) - len(held)
    return node in [it.node for it in placed if it.state == "unloaded"][: max(0, int(missing))]


def should_leave(node: str, placed: Sequence[ReplicaPlacement], fewest: int, most: float, is_idle: bool) -> bool:
    """Return whether the replica on `node` should unload.

    The first `most` loaded replicas in rank order may stay. An idle replica stays only among the first `fewest`.
    """
    held = [it.node for it in placed if it.state in ("loaded", "leaving")]
    return held.index(node) >= (fewest if is_idle else most) if node in held else is_idle


def _number(text: str) -> float:
    try:
        return number if 0 <= (number := float(text)) < math.inf else 0.0
    except ValueError:
        return 0.0
