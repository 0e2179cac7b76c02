"""Replaces this process with a command. `fdn.hosting.processes.leash` runs it, so that the command ends with its
parent.

On Linux the leash survives the `exec`; elsewhere it does not.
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
