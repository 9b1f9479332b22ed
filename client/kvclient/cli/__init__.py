"""The `kv-client` command line.

`program` defines the global options, and finds each command in `commands`. `common` has the settings and the error
handling that all commands share, and `denials` and `diagnosis` explain failures. `files` and `formats` read and write
the files of `import` and `export`.
"""

import gc
import logging


def main() -> None:
    """Run `kv-client` as this process's program."""
    # The objects that imports create live until exit, so searching them for garbage would only cost time.
    gc.disable()
    from kvclient._connection.background_log import background_log  # noqa: PLC0415
    from kvclient.cli import common, program  # noqa: PLC0415

    gc.freeze()
    gc.enable()
    logging.lastResort = common.WarningPrinter(logging.WARNING)
    background_log.uses_thread = False  # that handler does not block, and a warning must precede the final error
    program.main(prog_name="kv-client")
