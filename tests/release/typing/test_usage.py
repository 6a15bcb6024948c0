import json
import shutil
import subprocess
import sys
from pathlib import Path

HERE = Path(__file__).parent


def test_usage_type_checks_exactly_as_written() -> None:
    """Correct use passes mypy --strict, and each wrong use that is marked in the file is an error."""
    files = [
        str(HERE / name)
        for name in (
            "usage.py",
            "schedules.py",
            "workflows.py",
            "sandbox.py",
            "batches.py",
            "long_tasks.py",
            "resources.py",
        )
    ]
    command = [sys.executable, "-m", "mypy", "--strict", "--warn-unused-ignores", *files]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout


def test_pyright_agrees(tmp_path: Path) -> None:
    """Pyright accepts the schedules and workflows of the manual, and refuses what is marked as wrong."""
    rules = {"typeCheckingMode": "standard", "reportUnnecessaryTypeIgnoreComment": "error", "strict": ["strict.py"]}
    (tmp_path / "pyrightconfig.json").write_text(json.dumps(rules))
    for name in (
        "schedules.py",
        "workflows.py",
        "sandbox.py",
        "batches.py",
        "long_tasks.py",
        "resources.py",
        "strict.py",
    ):
        shutil.copy(HERE / name, tmp_path)
    command = [sys.executable, "-m", "pyright", "--pythonpath", sys.executable, "--project", str(tmp_path)]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout
