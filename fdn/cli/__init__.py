"""The `fdn` command line. Each command is a module that `fdn.cli.root` imports on demand.

A command parses its arguments, calls one function and prints the result.
"""

from fdn.cli.root import main

__all__ = ("main",)
