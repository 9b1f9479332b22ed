"""The `kv-client` command line.

`commands` defines the top-level click group, and maps the other commands to their modules. `common` has the global
settings and the error handling, and `render` formats the output.
"""

import gc


def main() -> None:
    """Run `kv-client` as this process's program."""
    # The objects that imports create live until exit, so searching them for garbage would only cost time.
    gc.disable()
    from kvclient.cli import commands  # noqa: PLC0415

    gc.freeze()
    gc.enable()
    commands.main(prog_name="kv-client")
