"""What ac953b2b added to the interface: make_api.py --without OLDER_API_TXT... (once for each) > api.txt

With `--compare api.txt` it prints the lines of that file that are true no more, and ends with 1 if there are any.
"""

import sys

from earlier import load

kit = load("make_api")
kit.__file__ = __file__  # where it looks for api.txt

if __name__ == "__main__":
    now = set(kit.everything())
    if "--compare" in sys.argv:
        then = kit.lines_of("--compare")
        gone = sorted(then - now)
        for line in gone:
            print(f"BROKEN {line}")
        print(f"{'broken' if gone or not then else 'ok'}: {len(gone)} of {len(then)} lines are true no more")
        sys.exit(bool(gone or not then))
    may_change = (
        "fdn.testing.under_faults takes kinds=",
        "fdn.DurableSubscription takes",
    )  # a growing list; an inner constructor
    print(*sorted(line for line in now - kit.lines_of("--without") if not line.startswith(may_change)), sep="\n")
