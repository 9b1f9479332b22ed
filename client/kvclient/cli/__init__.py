"""The `kv-client` command line."""

import gc


def main() -> None:
    """Run `kv-client` as this process's program."""
    # What the imports create lives until the end. Searching it for garbage, now and at exit, would only cost time.
    gc.disable()
    from kvclient.cli import commands  # noqa: PLC0415

    gc.freeze()
    gc.enable()
    commands.main(prog_name="kv-client")
