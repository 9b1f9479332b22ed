"""The `kv-client` command line, which is built on the library `kvclient`.

`program` defines the global options, and finds each command in `commands`. `common` has the settings and the error
handling that all commands share, and `denials` and `diagnosis` explain failures. `files` and `formats` read and write
the files of `import` and `export`.
"""

import gc
import logging


def main() -> None:
    """Run `kv-client` as this process's program."""
    # The objects that the imports create live until the process exits, so keep the garbage collector from scanning
    # them.
    gc.disable()
    from kvclient.shared.background_log import background_log  # noqa: PLC0415

    from kvcli import common, program  # noqa: PLC0415

    gc.freeze()
    gc.enable()
    logging.lastResort = common.WarningPrinter(logging.WARNING)
    # Turn off the client library's logging thread. It is not needed, because `WarningPrinter` does not block. With the
    # thread, a warning could also be printed late, after the command's final error message.
    background_log.uses_thread = False
    program.main(prog_name="kv-client")
