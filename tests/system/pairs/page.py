"""Generate the tables of docs/operation/stores.md. Run ``python -m tests.system.pairs.page`` to do so."""

import re
from collections.abc import Iterable, Sequence
from pathlib import Path

from tests.release.docs.pages import PAGES
from tests.system.pairs import rejections
from tests.system.pairs.features import FEATURES
from tests.system.pairs.scenario import Feature

PAGE = Path(__file__).parents[3] / "docs/operation/stores.md"
SQL_STORES = ("sqlite", "postgresql", "mariadb")
COLUMNS = {
    "Redis, Valkey, memory": ("redis", "redis-cluster", "memory"),
    "RabbitMQ": ("rabbitmq", "rabbitmq-state"),
    "Server": ("server",),
}


def _cell(feature: type[Feature], stores: Sequence[str]) -> str:
    if any((store, feature) in rejections.IGNORED for store in stores):
        return "ignored"
    supporting = [store for store in stores if feature not in rejections.STORES[store]]
    if supporting == ["rabbitmq-state"]:
        return "with state"
    assert len(supporting) in (0, len(stores)), f"{stores} differ in {feature.__name__}: give each its own column"
    return "yes" if supporting else "no"


def _table(header: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    lines = [f"| {' | '.join(row)} |\n" for row in (header, *rows)]
    return "".join([lines[0], "|---" * len(header) + "|\n", *lines[1:]])


def _stores_table() -> str:
    """List the features that every store has, and tabulate the others."""
    universal_features, rows = [], []
    for feature in FEATURES:
        assert _cell(feature, SQL_STORES) == "yes", f"a SQL store lacks {feature.__name__}: give SQL a column"
        link = f"[{feature.__doc__}]({_link(feature.page)})"
        cells = [_cell(feature, stores) for stores in COLUMNS.values()]
        if set(cells) == {"yes"}:
            universal_features.append(link)
        else:
            rows.append([link, *cells])
    return f"{_table(['Feature', *COLUMNS], rows)}\nEvery store has these features: {', '.join(universal_features)}.\n"


def _pairs_table() -> str:
    """List each pair once, under the feature that has more conflicts."""
    rows, pairs = [], list(rejections.PAIRS)
    for feature in sorted(FEATURES, key=lambda feature: -sum(feature in pair for pair in rejections.PAIRS)):
        conflicts = [other for pair in pairs if feature in pair for other in pair if other is not feature]
        pairs = [pair for pair in pairs if feature not in pair]
        if conflicts:
            rows.append([feature.__doc__, "; ".join(other.__doc__ for other in conflicts)])
    return _table(["Feature", "Cannot be combined with"], rows)


def _link(page: str) -> str:
    name = page.partition("#")[0]
    return f"../{PAGES[name].parent.name}/{page}"


def with_current_tables(page: str) -> str:
    tables = {"stores": _stores_table(), "pairs": _pairs_table()}
    block = re.compile(r"(<!-- (\w+): generated .*? -->\n).*?(<!-- end -->)", re.DOTALL)
    return block.sub(lambda match: f"{match[1]}\n{tables[match[2]]}\n{match[3]}", page)


if __name__ == "__main__":
    PAGE.write_text(with_current_tables(PAGE.read_text()))
