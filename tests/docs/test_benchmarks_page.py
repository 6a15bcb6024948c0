"""The page that ``make bench`` writes. Nothing is measured here."""

from __future__ import annotations

from importlib.util import find_spec
from xml.etree import ElementTree

import pytest

from bench.page import Cell, chart_text, run, section_text, summary
from bench.realistic import VARIANTS
from bench.sections import OTHER_BENCHMARKS, SECTIONS, Section
from bench.stores import NAMES

COMPARISON = [
    Cell("taskmq, Redis", "one worker", "20,000/s (19,000 to 21,000/s)"),
    Cell("slow 1.0, Redis", "one worker", "1,000/s, 20 × (19 to 21 ×)"),
    Cell("quick 2.0, Redis", "one worker", "10,000/s, 2.00 × (1.90 to 2.10 ×)"),
    Cell("taskmq, Redis", "single enqueue", "4,000/s (3,000 to 5,000/s)"),
    Cell("quick 2.0, Redis", "single enqueue", "8,000/s, 0.50 × (0.40 to 0.60 ×)"),
]


@pytest.mark.parametrize("command", [command for section in SECTIONS for command in section.commands])
def test_command_names_existing_script_and_stores(command: str) -> None:
    script, *stores, size = command.split()
    assert find_spec(f"bench.{script}")
    assert set(stores) <= {*NAMES, *VARIANTS}
    assert int(size)


def test_other_benchmarks_exist() -> None:
    assert [script for script in OTHER_BENCHMARKS if not find_spec(f"bench.{script}")] == []


def test_failed_command_is_listed_on_the_page() -> None:
    text = section_text(Section("Missing", "", ["nowhere 1"]), list(run("nowhere 1")))
    assert "* `python -m bench.nowhere 1` failed: " in text
    assert "No module named bench.nowhere" in text


def test_summary_names_closest_competitor_and_every_loss() -> None:
    realistic = [
        Cell("taskmq, Redis", "throughput", "3,000/s"),
        Cell("taskmq, Redis", "latency", "2 ms"),
        Cell("slow 1.0, Redis", "throughput", "1,000/s"),
        Cell("slow 1.0, Redis", "latency", "500 µs"),
    ]
    assert summary(COMPARISON, realistic).splitlines()[2:] == [
        "* **A worker whose handlers do nothing:** 2 × quick 2.0 on Redis.",
        "* **A worker with a realistic workload:** 3 × slow 1.0 on Redis.",
        "* **quick 2.0 on Redis is better** in: single enqueue (0.5 ×).",
        "* **slow 1.0 on Redis is better** in: realistic latency (0.25 ×).",
    ]


def test_chart_bars_are_proportional_to_rates() -> None:
    _background, *bars = ElementTree.fromstring(chart_text(COMPARISON)).findall("{*}rect")
    assert [int(bar.attrib["width"]) for bar in bars] == [230, 115, 12, 115, 230]
