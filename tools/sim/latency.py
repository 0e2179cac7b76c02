"""Latency distributions, which draw from a random generator and print themselves."""

import dataclasses
import math
import random
from typing import Protocol

__all__ = ("Fixed", "Latency", "LogNormal", "Uniform")


class Latency(Protocol):
    """Draws one duration in seconds."""

    def draw(self, rng: random.Random) -> float: ...


@dataclasses.dataclass(frozen=True, slots=True)
class Fixed:
    """A constant latency."""

    seconds: float

    def draw(self, rng: random.Random) -> float:
        del rng
        return self.seconds


@dataclasses.dataclass(frozen=True, slots=True)
class Uniform:
    """A latency that is uniformly distributed between `least_s` and `most_s`."""

    least_s: float
    most_s: float

    def draw(self, rng: random.Random) -> float:
        return self.least_s + (self.most_s - self.least_s) * rng.random()


@dataclasses.dataclass(frozen=True, slots=True)
class LogNormal:
    """A long-tailed latency, typical of networks and disks.

    Attributes:
        median_s: The median.
        sigma: The width. The 99th percentile is 3.2 times the median at 0.5, and ten times at 1.0.
        most_s: The upper limit.
    """

    median_s: float
    sigma: float = 0.5
    most_s: float = math.inf

    def draw(self, rng: random.Random) -> float:
        return min(self.most_s, self.median_s * math.exp(self.sigma * rng.gauss(0.0, 1.0)))
