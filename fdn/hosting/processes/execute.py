"""Becomes another program: `fdn.hosting.processes.leash` runs it, so that a command ends with whoever started it.

On Linux the leash outlives the change of program; elsewhere it does not.
"""

import os
import sys

__all__ = ()

if __name__ == "__main__":
    try:
        os.execvp(sys.argv[1], sys.argv[1:])
    except OSError as error:
        sys.stderr.write(f"{sys.argv[1]}: {error.strerror}\n")
        sys.exit(127)  # as a shell says it
