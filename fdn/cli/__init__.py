"""The `fdn` command line. Each command is a module that `fdn.cli.root` imports on demand.

A command parses its arguments, calls one function and prints the result.
"""

import os
import sys

from fdn.values.collector_pause import collector_paused

__all__ = ("main",)


def main() -> None:
    """Run the `fdn` command with the process's arguments, and exit."""
    if os.getpid() == 1 and (sys.argv[1:2] == ["run"] or sys.argv[1:3] == ["node", "run"]):
        from fdn.hosting.init_process import exit_on_sigterm

        exit_on_sigterm()
    with collector_paused():
        from fdn.cli import root

    root.main()
