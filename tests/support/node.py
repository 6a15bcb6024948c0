"""Install the dependencies of programs for Node.js."""

import shutil
import subprocess
from pathlib import Path

from tests.support.servers import skip_without


def install_node_packages(folder: Path, *packages: str) -> None:
    """Install these packages in a folder, or those of its ``package.json``."""
    if shutil.which("npm") is None:
        skip_without("Node.js 26", "micromamba install -c conda-forge nodejs=26")
    subprocess.run(["npm", "install", "--no-audit", "--no-fund", "--prefix", folder, *packages], check=True)
