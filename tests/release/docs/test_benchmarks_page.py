"""The page that ``make bench`` writes. Nothing is measured here."""

import re
from collections import defaultdict
from importlib.util import find_spec
from pathlib import Path
from xml.etree import ElementTree

import pytest

from bench.comparison.realistic import VARIANTS
from bench.features.__main__ import PARTS as FEATURE_PARTS
from bench.features.__main__ import report_rows
from bench.fleet.__main__ import PARTS, overload_remark
from bench.fleet.highest import AMPLE_FLEET, find_highest
from bench.fleet.runs import Figures, Fleet, _figures
from bench.floods.__main__ import CANCELLATIONS
from bench.floods.routes import ROUTES
from bench.report import manual, sections
from bench.report.page import chart_text, measure, parse, run, section_text, with_section
from bench.report.sections import SECTIONS, Section
from bench.report.tables import Cell, read_cells
from bench.server.__main__ import PARTS as SERVER_PARTS
from bench.support.bottlenecks import BottleneckError
from bench.support.common import Median, report
from bench.support.cpu import Rate
from bench.support.stores import NAMES
from tests.release.docs.pages import PAGES

COMPARISON = [
    Cell("taskmq, Redis", "one worker", "20,000/s (19,000 to 21,000/s)"),
    Cell("slow 1.0, Redis", "one worker", "1,000/s, 20 × (19 to 21 ×)"),
    Cell("quick 2.0, Redis", "one worker", "10,000/s, 2.00 × (1.90 to 2.10 ×)"),
    Cell("taskmq, Redis", "single enqueue", "4,000/s (3,000 to 5,000/s)"),
    Cell("quick 2.0, Redis", "single enqueue", "8,000/s, 0.50 × (0.40 to 0.60 ×)"),
]


@pytest.mark.parametrize("command", [command for section in SECTIONS for command in section.commands])
def test_command_names_existing_script_and_stores(command: str) -> None:
    script, *stores, size = (word for word in command.split() if not word.startswith("--"))
    assert find_spec(f"bench.{script}")
    assert set(stores) <= {*NAMES, *VARIANTS, *PARTS, *FEATURE_PARTS, *SERVER_PARTS, *ROUTES, *CANCELLATIONS}
    assert int(size)


@pytest.mark.parametrize(
    ("spread", "is_shown"),
    [("990 to 1,100/s", False), ("0.50 to 0.61 ×", True), ("0.95 to 1.05 ×", True), ("913 µs to 20.2 ms", True)],
)
def test_only_wide_ranges_are_shown(spread: str, is_shown: bool) -> None:
    assert list(parse(f"| row | column | 1 | {spread} |")) == [
        Cell("row", "column", f"1 ({spread})" if is_shown else "1")
    ]


def test_failed_command_is_listed_on_the_page() -> None:
    text = section_text(Section("Missing", "", ["nowhere 1"]), list(run("nowhere 1")))
    assert "* `python -m bench.nowhere 1` failed: " in text
    assert "No module named bench.nowhere" in text


def test_separately_measured_section_replaces_only_its_own_text() -> None:
    page = "## First\n\nold\n\n## Second\n\nkept\n"
    text = with_section(page, Section("First", "new", ["fleet 1"]), [Cell("row", "column", "5/s")])
    assert re.fullmatch(r"(?s)## First\n\nnew\n.*\| row \| 5/s \|\n\n\* Machine: [^\n]*\n\n## Second\n\nkept\n", text)


def test_new_section_follows_the_other_tables() -> None:
    page = "## First\n\nkept\n\n## What limits the speed\n"
    text = with_section(page, Section("Second", "new", ["fleet 1"]), [Cell("row", "column", "5/s")])
    assert re.findall("## (.*)", text) == ["First", "Second", "What limits the speed"]


def test_finished_section_is_measured_again_only_on_request(tmp_path: Path) -> None:
    first, second = (Section("Missing", "", [f"{script} 1"]) for script in ("nowhere", "elsewhere"))
    result = measure(first, tmp_path)
    assert measure(second, tmp_path) == result
    assert "elsewhere" in measure(second, tmp_path, is_repeated=True)[0][0]


def test_rate_has_the_cpu_time_of_a_task(capsys: pytest.CaptureFixture[str]) -> None:
    report("row", "column", Median([Rate(4000, cores=1.0)]))
    assert list(parse(capsys.readouterr().out)) == [Cell("row", "column", "4,000/s, 250 µs CPU")]


def test_feature_is_compared_with_the_other_side(capsys: pytest.CaptureFixture[str]) -> None:
    own_rows = {"step": {"cpu": 0.001, "caller-trips": 1, "worker-trips": 4}, "event": {"cpu": 0.002}}
    report_rows("redis", "cpu", {"taskmq": [own_rows], "peer": [{"step": {"cpu": 0.004}}]})
    assert [cell for line in capsys.readouterr().out.splitlines() for cell in parse(line)] == [
        Cell("step", "Redis", "1 ms CPU, 1.0 + 4.0 round trips"),
        Cell("step, peer", "Redis", "4 ms CPU, 0.25 ×"),
        Cell("event", "Redis", "2 ms CPU"),
    ]


def published_cells(section: Section) -> list[Cell]:
    """Return the cells of a section's table on the page in the repository."""
    return read_cells(manual.RESULTS.read_text(), section.title)


def ratios(comparison: list[Cell], realistic: list[Cell]) -> dict[str, dict[str, float]]:
    """Return taskmq's figures divided by those of each ``library, store``, for each column of the comparisons."""
    own_values = {(cell.store, cell.column): cell.value for cell in realistic if cell.library == "taskmq"}
    cell_ratios = {cell: cell.ratio for cell in comparison if cell.ratio is not None}
    for cell in realistic:
        if cell.library != "taskmq" and (cell.store, cell.column) in own_values:
            cell_ratios[cell] = own_values[cell.store, cell.column] / cell.value
    columns: dict[str, dict[str, float]] = defaultdict(dict)
    for cell, ratio in cell_ratios.items():
        library = re.sub(r" [\d.]+", "", cell.library)
        columns[cell.column][f"{library}, {cell.store}"] = ratio
    return columns


def test_manual_follows_from_the_results() -> None:
    assert manual.PAGE.read_text() == manual.page_text(manual.RESULTS.read_text()), "run python -m bench.report.manual"


def test_conclusions_on_rates_and_floods_hold() -> None:
    page = manual.PAGE.read_text()
    assert max(cell.value for cell in read_cells(page, "Floods")) < 1
    highest_rates = sorted(read_cells(page, "Highest rates"), key=lambda cell: cell.value)
    assert {cell.column for cell in highest_rates} == {*manual.ALL_STORES}
    fastest_stores = {cell.row: cell.column for cell in highest_rates}
    assert {*fastest_stores.values()} == {"Redis"}
    rates = {(cell.row, cell.column): cell.value for cell in read_cells(page, "Ordered tasks")}
    assert rates["taskmq", "PostgreSQL"] == max(rate for (_, store), rate in rates.items() if store == "PostgreSQL")
    assert rates["taskmq", "Redis"] / rates["GroupMQ", "Redis"] == pytest.approx(0.75, abs=0.05)


def test_conclusions_on_the_same_work_hold() -> None:
    cells = read_cells(manual.PAGE.read_text(), "Other libraries")
    figures = {(re.sub(r" [\d.]+", "", cell.row), cell.column): cell.value for cell in cells}
    for library in ("celery", "dramatiq"):
        assert figures["taskmq, Redis", "Throughput"] > figures[f"{library}, Redis", "Throughput"]
    pgqueuer_rate = figures["pgqueuer, PostgreSQL", "Throughput"]
    assert 1 < figures["taskmq, PostgreSQL", "Throughput"] / pgqueuer_rate < 1.25
    assert figures["taskmq, PostgreSQL", "Start latency"] > figures["pgqueuer, PostgreSQL", "Start latency"]


def test_conclusions_on_the_ordinary_service_hold() -> None:
    cells = read_cells(manual.PAGE.read_text(), "An ordinary service")
    own_values = {(cell.store, cell.column): cell.value for cell in cells if cell.library == "taskmq"}
    other_cells = [cell for cell in cells if cell.library != "taskmq"]
    assert len(other_cells) == 16
    for cell in other_cells:
        share = cell.value / own_values[cell.store, cell.column]
        if "CPU" in cell.column:
            assert share < 1, cell
        elif (cell.store, cell.column) == ("direct", "start latency at 20 a second"):
            assert share == pytest.approx(0.5, abs=0.15), cell


def test_guides_state_the_published_costs_of_an_overload_and_of_the_celery_bridge() -> None:
    results = manual.RESULTS.read_text()
    (overload_ratio,) = re.findall(r"^\| twice that rate offered: throughput \|.*?([\d.]+) ×", results, re.MULTILINE)
    (bounded_ratio,) = re.findall(
        r"^\| the same with max_queued=\d+: throughput \|.*?([\d.]+) ×", results, re.MULTILINE
    )
    (bridge_ratio,) = re.findall(r"^\| Celery, celery [\d.]+ \|.*?([\d.]+) ×", results, re.MULTILINE)
    for ratio in (overload_ratio, bounded_ratio):
        assert f"by about {1 - float(ratio):.0%}" in PAGES["capacity.md"].read_text(), "update capacity.md"
    assert f"{bridge_ratio} times" in PAGES["celery.md"].read_text(), "update celery.md"


def test_published_summary_agrees_with_its_tables() -> None:
    columns = ratios(published_cells(sections.COMPARISON), published_cells(sections.REALISTIC))
    assert min(columns["one worker"].values()) > 1
    better_libraries = {
        row.partition(",")[0]
        for column, rows in columns.items()
        for row, ratio in rows.items()
        if (ratio > 1 if "latency" in column or "CPU" in column else ratio < 1)
    }
    paragraph = manual.TEXT.partition("{realistic}")[2].partition("\n## ")[0]
    assert [library for library in better_libraries if library not in paragraph] == []


@pytest.mark.parametrize(
    ("start_counts", "producers", "remark"),
    [([90], 1, ""), ([89], 1, "overload"), ([89], 0, ""), ([50, 99, 99], 1, ""), ([50, 50, 99], 1, "overload")],
)
def test_figure_is_an_overload_if_most_rounds_fell_behind(start_counts: list[int], producers: int, remark: str) -> None:
    fleet = Fleet(rate=100, producers=producers)
    assert overload_remark([_figures([["start"]] * count, fleet, 1.0, 0) for count in start_counts]) == remark


def search(capacity: float, producer_rate: float, proxy_share: float = 0.0, **settings: float) -> float:
    """Return the highest rate of a model, in which each producer can enqueue ``producer_rate`` tasks a second."""

    def run_model(fleet: Fleet) -> Figures:
        enqueue_rate = min(fleet.rate, fleet.producers * producer_rate, capacity)
        throughput = min(enqueue_rate, fleet.workers * fleet.slots / fleet.mean_handler_time)
        return Figures(throughput, 0, enqueue_rate, 0, 0, throughput < 0.9 * fleet.rate, proxy_share=proxy_share)

    return find_highest(run_model, AMPLE_FLEET._replace(rate=3000, **settings)).throughput  # type: ignore[arg-type]


@pytest.mark.parametrize(("capacity", "producer_rate"), [(500, 1000), (6000, 1000), (6000, 100)])
def test_highest_rate_is_that_of_the_library(capacity: int, producer_rate: int) -> None:
    assert search(capacity, producer_rate) == capacity


def test_highest_rate_fails_if_the_benchmark_was_the_limit() -> None:
    with pytest.raises(BottleneckError, match="768 slots"):
        search(6000, 1000, max_handler_time=0.5)
    with pytest.raises(BottleneckError, match="192 producers"):
        search(6000, 20)
    with pytest.raises(BottleneckError, match="the proxy"):
        search(6000, 1000, proxy_share=0.95)


def test_manual_has_the_method_and_the_cpu_time_of_new_highest_rates() -> None:
    rows = ("plain tasks: highest throughput", "customers: highest throughput")
    cells = [Cell(row, "Redis", "6,000/s, 231 µs CPU (4,000 to 7,000/s)") for row in rows]
    page = manual.page_text(with_section(manual.RESULTS.read_text(), sections.HIGHEST, cells))
    assert sections.HIGHEST.introduction in page
    assert "| plain tasks |  | 6,000/s, 231 µs CPU |  |  |  |\n" in page


def test_chart_bars_are_proportional_to_rates() -> None:
    _background, *bars = ElementTree.fromstring(chart_text(COMPARISON)).findall("{*}rect")
    assert [int(bar.attrib["width"]) for bar in bars] == [230, 115, 12, 115, 230]
