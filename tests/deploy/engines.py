"""Builds the image, and gives container engines a machine of their own. `make tools-containers` installs them."""

import json
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from tests.deploy.hosts import NEEDS_NAMESPACES, ROOT, private_network
from tests.environment import USER_ENVIRONMENT
from tests.waiting import WAIT_S

BASE = ROOT / ".tools/base.tar"
NEEDS_ENGINES = [
    *NEEDS_NAMESPACES,
    pytest.mark.release("deployments"),
    pytest.mark.skipif(not BASE.exists(), reason="run `make tools-containers`"),
]

# Engines write to fixed paths. Mounting the cgroups again roots them at this process's own, whose limits still apply.
# crun rejects a mix of cgroup versions, so `unified` is left out.
_BOOT = """
mount -t tmpfs tmpfs /run
mount -t tmpfs tmpfs /dev/shm
mkdir -p var/lib var/log
mount --bind var/lib /var/lib
mount --bind var/log /var/log
cgroups=$(grep -E '^[^ ]+ /sys/fs/cgroup[^ ]* cgroup2? ' /proc/mounts | grep -v /unified)
mount -t tmpfs tmpfs /sys/fs/cgroup
echo "$cgroups" | while read -r source path type options _; do
  mkdir -p "$path"
  mount -t "$type" -o "$options" "$source" "$path"
done
mount --make-rshared /
echo ready
cat # until the test ends, even if it is killed; meanwhile the shell reaps orphans
exit
"""


def build_image(directory: Path) -> Path:
    """Build the Dockerfile on the Debian base, and return an archive of the image `kvstore`. Downloads from PyPI.

    Beside it is `pause.tar`, the idle image that holds a pod's namespaces.
    """
    script = """
    buildah() { command buildah --root "$PWD/storage" --runroot "$PWD/run" --storage-driver overlay "$@"; }
    base=$(buildah from scratch)
    buildah add --quiet "$base" "$1" /
    buildah commit --quiet "$base" base
    buildah build --format=docker --isolation=chroot --build-arg BASE=localhost/base --tag kvstore \
      --volume /etc/ssl/certs:/etc/ssl/certs:ro --volume "$PWD/pip.conf:/etc/pip.conf:ro" \
      --file "$2/deploy/Dockerfile" --ignorefile "$2/deploy/Dockerfile.dockerignore" "$2"
    buildah push --quiet kvstore docker-archive:image.tar:docker.io/library/kvstore:latest
    buildah config --entrypoint '["/bin/sleep", "infinity"]' "$base"
    buildah commit --quiet "$base" docker-archive:pause.tar:docker.io/library/pause:latest
    """
    get_index = [sys.executable, "-m", "pip", "config", "get", "global.index-url"]
    index = subprocess.run(get_index, env=USER_ENVIRONMENT, capture_output=True, text=True, check=False).stdout
    settings = "[global]\ncert = /etc/ssl/certs/ca-certificates.crt\n" + (index and f"index-url = {index}")
    (directory / "pip.conf").write_text(settings)
    build = ["unshare", "--mount", "sh", "-ec", script, "sh", BASE, ROOT]
    subprocess.run(build, cwd=directory, env=USER_ENVIRONMENT, check=True)
    return directory / "image.tar"


class Machine:
    """Mount, process and cgroup namespaces. When they end, so do all their processes and mounts."""

    def __init__(self, directory: Path, pid: int) -> None:
        self.directory = directory
        self.daemons: dict[str, subprocess.Popen[bytes]] = {}
        self._enter = ["nsenter", f"--target={pid}", "--mount", "--cgroup", f"--pid=/proc/{pid}/ns/pid_for_children"]

    def write(self, name: str, content: str | dict) -> Path:
        """Write text or JSON to a file in `directory`, and return its path."""
        path = self.directory / name
        path.parent.mkdir(exist_ok=True)
        path.write_text(content if isinstance(content, str) else json.dumps(content))
        return path

    def run(self, *command: str | Path) -> str:
        """Run a command to its end and return its output, or raise `CalledProcessError`."""
        return subprocess.check_output([*self._enter, *command], text=True, timeout=10 * WAIT_S)

    def succeeds(self, *command: str | Path) -> bool:
        assert all(daemon.poll() is None for daemon in self.daemons.values()), "a daemon has exited"
        return subprocess.run([*self._enter, *command], capture_output=True, check=False).returncode == 0

    def start(self, program: str, *arguments: str | Path) -> None:
        with (self.directory / f"{program}.log").open("ab") as log:
            self.daemons[program] = subprocess.Popen([*self._enter, program, *arguments], stdout=log, stderr=log)


@contextmanager
def private_machine() -> Iterator[Machine]:
    """Yield a machine, and move this thread into its network namespace meanwhile."""
    # Not pytest's directory, whose paths are too long for sockets and whose contents outlive the test.
    with tempfile.TemporaryDirectory() as name, private_network(Path(name)):
        command = ["unshare", "--mount", "--cgroup", "--pid", "--kill-child", "--mount-proc", "sh", "-ec", _BOOT]
        with subprocess.Popen(command, cwd=name, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as init:
            machine = Machine(Path(name), init.pid)
            try:
                assert init.stdout.readline() == b"ready\n"
                yield machine
            finally:
                init.kill()
                for program, daemon in machine.daemons.items():
                    daemon.wait()
                    print(f"--- {program}", *Path(name, f"{program}.log").read_text().splitlines()[-25:], sep="\n")
                _remove_container_cgroups()


def _remove_container_cgroups() -> None:
    """Remove the empty cgroups that killed containers leave behind. They belong to no namespace."""
    for line in Path("/proc/self/cgroup").read_text().splitlines():
        _, controllers, own = line.split(":", 2)
        for hierarchy in [controllers.removeprefix("name=")] if controllers else ["", "unified"]:
            parent = Path(f"/sys/fs/cgroup/{hierarchy}{own}/k8s.io")
            for cgroup in (*parent.glob("*/"), parent):
                with suppress(OSError):
                    cgroup.rmdir()
