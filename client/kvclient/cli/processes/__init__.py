"""Runs the user's programs for commands such as `lock` and `exec`, and stops them in time. Start with `runner`."""
