"""A program that replaces itself with the command in its arguments.

`fdn.hosting.processes.leash` runs it, so that the command dies with its parent. That works on Linux, where the
parent-death signal survives `exec`, and not elsewhere.
"""

import os
import sys

__all__ = ()

if __name__ == "__main__":
    try:
        os.execvp(sys.argv[1], sys.argv[1:])
    except OSError as error:
        sys.stderr.write(f"{sys.argv[1]}: {error.strerror}\n")
        sys.exit(127)  # the shell's status for a command that is not found
