"""Run ``promtool`` on the supplied monitoring files."""

import shutil
import subprocess
from pathlib import Path

from tests.support.servers import skip_without

HERE = Path(__file__).parent
MONITORING = HERE.parents[2] / "monitoring"


def promtool(*arguments: str, stdin: bytes = b"") -> str:
    program = shutil.which("promtool") or skip_without("promtool", "apt-get install prometheus")
    ran = subprocess.run([program, *arguments], input=stdin, capture_output=True, cwd=HERE, check=False)
    assert ran.returncode == 0, (ran.stdout + ran.stderr).decode()
    return (ran.stdout + ran.stderr).decode()
