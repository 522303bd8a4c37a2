"""Judges a soak run: the last third of each figure against the second third. The first third is the warm-up."""

import math
import statistics
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field

TOLERANCE = 1.10
MIN_SAMPLES = 3
# Calls that were sent to a killed node, or that waited for its groups' elections, fail within this time.
KILL_SECONDS = 15


def p99(values: list[float]) -> float:
    return sorted(values)[math.ceil(0.99 * len(values)) - 1]


def follows_kill(moment: float, kills: Iterable[float]) -> bool:
    # The benchmark rounds the time of an error down to a second.
    return any(-1 <= moment - kill <= KILL_SECONDS for kill in kills)


@dataclass
class Figure:
    name: str
    summary: Callable[[list[float]], float] = statistics.fmean
    # The figure may grow by more than the tolerance while it stays within this bound.
    bound: float = 0
    # Each sample has its time and its value.
    samples: list[tuple[float, float]] = field(default_factory=list)

    def judge(self, began: float, seconds: float) -> tuple[bool, str]:
        """Returns whether the figure passes, and its line of the report."""
        thirds = [[value for at, value in self.samples if 3 * (at - began) // seconds == third] for third in (1, 2)]
        if min(map(len, thirds)) < MIN_SAMPLES:
            return False, f"{self.name}: too few samples"
        second, last = map(self.summary, thirds)
        line = f"{self.name}: {second:.1f}, then {last:.1f}"
        if last <= TOLERANCE * second:
            return True, line
        if last <= self.bound:
            return True, f"{line}: grows within its bound of {self.bound:.0f}"
        return False, f"{line}: grows"
