"""`sim readers`: checks that only finished work is acknowledged, and that everything else comes again.

- `plan`: what a seed draws: the events, their failures, the readers, and the program's ending.
- `forms`: the ways to write a reader, for asyncio and for threads.
- `ledger`: the record of the work, and the oracle. It uses nothing of fdn.
- `parties`: the readers' nodes and clients, and their crashes.
- `run`: one program on one source, and the successor that reads what the program has left.

`command` plays many seeds.
"""

__all__ = ()
