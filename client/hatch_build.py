"""Adds the package `kvproto`, which the client shares with the server, to the client's wheel and source archive."""

from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface


class IncludeProtos(BuildHookInterface):
    """Finds `kvproto`: a source archive has its own copy, while a checkout has it outside this directory."""

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        """Include the package, except in an editable install, where a copy would hide later edits."""
        if version != "editable":
            is_source_archive = Path(self.root, "PKG-INFO").exists()
            build_data["force_include"]["kvproto" if is_source_archive else "../protos/kvproto"] = "kvproto"
