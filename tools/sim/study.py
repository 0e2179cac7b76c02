"""Studies: the measurements of the protocols' papers, repeated on fdn's production code.

A scenario (`tools.sim.report`) checks a property over many seeds; a study measures quantities. It runs in virtual time,
and its result is labelled as simulated. A paper's figures are shown beside ours and never mixed with them, because they
come from other simulators with other models of time.
"""

import dataclasses
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

__all__ = ("Study", "StudyRequest")


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class StudyRequest:
    """The parameters of a study.

    Attributes:
        nodes: The number of nodes.
        seed: The random seed.
        messages: The number of broadcasts for each figure that is a mean over broadcasts.
        cycles: The number of cycles before measuring; one cycle is a shuffle interval.
        edges: The file for the links and each broadcast's hops, so that other tools can recompute the figures.
        seeds: The number of seeds, from `seed` on, for studies that check a property in each.
        trace: The file for the changes of views, as JSON lines.
        progress: Called with the name of the current phase, also from forked branches.
    """

    nodes: int
    seed: int
    messages: int
    cycles: int
    edges: Path | None = None
    seeds: int = 1
    trace: Path | None = None
    progress: Callable[[str], object] = lambda text: None


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Study:
    """One measurement.

    Attributes:
        name: The name on the command line.
        summary: A one-line description.
        nodes: The default number of nodes.
        messages: See `StudyRequest`.
        cycles: See `StudyRequest`.
        measure: Runs the study, and returns a JSON-serializable result.
        table: Formats the result as lines of text.
        seeds: See `StudyRequest`.
    """

    name: str
    summary: str
    nodes: int
    messages: int
    cycles: int
    measure: Callable[[StudyRequest], Mapping[str, Any]]
    table: Callable[[Mapping[str, Any]], list[str]]
    seeds: int = 1
