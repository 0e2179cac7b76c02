"""The `fdn` command line. Each command is a module that `fdn.cli.root` imports on demand.

A command parses its arguments, calls one function and prints the result.
"""

from fdn.values.collector_pause import collector_paused

__all__ = ("main",)


def main() -> None:
    """Run the `fdn` command with the process's arguments, and exit."""
    with collector_paused():
        from fdn.cli import root

    root.main()
