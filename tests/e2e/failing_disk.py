"""The control of `failing_disk.c`. Tests get one from the fixture `disk`, and are marked with `needs("cc")`."""

from collections.abc import Mapping
from pathlib import Path


class FailingDisk:
    """Injects I/O errors and delays into processes started with `environment`.

    A rule is "OPERATION NAME" and applies to every path that contains NAME. The operation fails with EIO, except that
    "shorten" makes each write store only half of its buffer, "delay" makes each sync take 0.2 s, "crawl" 0.4 s, and
    "stall" holds every sync until the disk is repaired. "read" spares the first page of a file.
    """

    def __init__(self, library: Path, control: Path) -> None:
        self._control = control
        self.environment: Mapping[str, str] = {"LD_PRELOAD": str(library), "FAILING_DISK": str(control)}

    def fail(self, rule: str) -> None:
        temporary = self._control.with_suffix(".new")
        temporary.write_text(rule)
        temporary.replace(self._control)  # a running node must never see an empty control file

    def repair(self) -> None:
        self._control.unlink(missing_ok=True)
