"""Cover every pair of features with few scenarios."""

from itertools import combinations
from random import Random

from tests.system.pairs import rejections
from tests.system.pairs.features import FEATURES
from tests.system.pairs.scenario import Feature

ALL_PAIRS = list(combinations(FEATURES, 2))


def groups(size: int, seed: int = 0) -> list[tuple[type[Feature], ...]]:
    """Return groups of up to ``size`` features that together contain every pair that is not rejected."""
    uncovered = [pair for pair in ALL_PAIRS if pair not in rejections.PAIRS]
    Random(seed).shuffle(uncovered)
    partners = {feature: set() for feature in FEATURES}
    for first, second in uncovered:
        partners[first].add(second)
        partners[second].add(first)
    compatible = {feature: set(partners[feature]) for feature in FEATURES}
    selected = []
    for first, second in uncovered:
        if second in partners[first]:
            group = {first, second}
            while len(group) < size:
                candidates = [feature for feature in FEATURES if group <= compatible[feature]]
                best = max(candidates, key=lambda feature, group=group: len(partners[feature] & group))
                if not partners[best] & group:
                    break
                group.add(best)
            for feature in group:
                partners[feature] -= group
            selected.append(tuple(sorted(group, key=FEATURES.index)))
    return selected


def covering_each_feature(candidates: list[tuple[type[Feature], ...]]) -> list[tuple[type[Feature], ...]]:
    """Return few of these groups that together contain every feature."""
    uncovered, selected = set(FEATURES), []
    while uncovered:
        selected.append(max(candidates, key=lambda group: len(uncovered.intersection(group))))
        assert uncovered.intersection(selected[-1]), f"no group has {uncovered}"
        uncovered.difference_update(selected[-1])
    return selected
