"""Runs `fdn.hosting.processes.leash` for a parent of 0.6.0 that goes on running after its files were replaced.

Delete this package when 0.6.0 is not the last release any more.
"""

import runpy

__all__ = ()

if __name__ == "__main__":
    runpy.run_module("fdn.hosting.processes.leash", run_name="__main__")
