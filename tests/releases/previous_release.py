"""The previous release, whose newest cluster version is 15. Its source comes from this repository's history."""

import subprocess
import sys
from pathlib import Path

COMMIT = "b9e93033d9f7af76e282d22f409c0e8eeaf63df4"
VERSION = 15


def check_out(directory: Path) -> dict[str, str]:
    """Write the release into `directory`, and return the environment variables that make Python use it."""
    command = ["git", "archive", COMMIT, "kvstore", "client/kvclient", "client/kvcommon", "protos/kvproto"]
    archive = subprocess.run(command, cwd=Path(__file__).parents[2], capture_output=True, check=False)
    assert archive.returncode == 0, f"the clone lacks {COMMIT}; run `git fetch --unshallow`: {archive.stderr.decode()}"
    subprocess.run(["tar", "-x", "-C", directory], input=archive.stdout, check=True)
    environment = {
        "PYTHONPATH": f"{directory}:{directory / 'client'}:{directory / 'protos'}",
        "PYTHONSAFEPATH": "1",
    }
    code = "from kvstore.system.versions import LATEST_CLUSTER_VERSION as version; print(version)"
    assert int(subprocess.check_output([sys.executable, "-c", code], env=environment)) == VERSION
    return environment
