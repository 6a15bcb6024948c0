"""The demo completes, verifies its own runs, and draws a picture that matches its output."""

import re
import subprocess
import sys
from pathlib import Path
from xml.etree import ElementTree

import pytest

from examples.demo.picture import COLORS
from examples.demo.results import Attempt, Run
from examples.demo.shop import FLOOD_SIZE, SMALL_CUSTOMERS, STEPS

ROOT = Path(__file__).parents[3]
SVG = "{http://www.w3.org/2000/svg}"


def test_demo_and_suggested_commands_run(tmp_path: Path) -> None:
    command = [sys.executable, "-m", "examples.demo.demo", "--out", str(tmp_path)]
    output = subprocess.check_output(command, cwd=ROOT, text=True, timeout=200)
    assert (tmp_path / "timeline.svg").resolve().as_uri() in output
    picture = ElementTree.parse(tmp_path / "timeline.svg").getroot()
    assert len(picture.findall(f"{SVG}rect[@fill='{COLORS['acme']}']")) == 2 * FLOOD_SIZE + 1  # with the legend
    texts = picture.findall(f"{SVG}text")
    for customer in SMALL_CUSTOMERS:
        (waits,) = re.findall(rf"{customer} waited +(\S+ s) +(\S+ s)", output)
        assert {f"{customer} waits {wait}" for wait in waits} <= {text.text for text in texts}
    for text in texts:
        assert float(text.get("x")) + 0.62 * float(text.get("font-size")) * len(text.text) < float(picture.get("width"))
    web_arguments, *other_arguments = [line.split()[1:] for line in output.splitlines() if " --url " in line]
    command = [sys.executable, "-m", "taskmq"]
    with subprocess.Popen(
        [*command, *web_arguments, "--listen", "127.0.0.1:0"], cwd=ROOT, stdout=subprocess.PIPE
    ) as web:
        assert web.stdout.readline().startswith(b"http://127.0.0.1:")
        web.terminate()
    assert len(other_arguments) == 3
    for arguments in other_arguments:
        subprocess.run([*command, *arguments], cwd=ROOT, check=True, capture_output=True, timeout=60)


@pytest.mark.parametrize(
    ("position", "changes", "fault"),
    [
        (0, {"started_at": 100}, "while alert waited"),
        (1, {"owner": "other"}, "three attempts"),
        (4, {"ended_at": 100}, "bolt did not run in sequence"),
        (4, {"step": "send"}, "bolt did not run in sequence"),
        (4, {"started_at": 100}, "while bolt waited"),
        (-1, {"owner": "other"}, "149 of the flood's"),
    ],
)
def test_broken_promise_is_reported(position, changes, fault):
    calls = [("alert", ""), *[("charge", "")] * 3, *((name, step) for name in SMALL_CUSTOMERS for step in STEPS)]
    calls += [("acme", "send")] * FLOOD_SIZE
    attempts = [Attempt(*call, 0, 0, time, time + 1) for time, call in enumerate(calls)]
    assert [*Run(True, attempts).find_faults()] == []
    attempts[position] = attempts[position]._replace(**changes)
    (text,) = Run(True, attempts).find_faults()
    assert fault in text
