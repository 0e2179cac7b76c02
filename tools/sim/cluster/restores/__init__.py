"""The fault `restore`: all or most nodes return from copies of different moments, in any order.

A restore rightly loses acknowledged writes, which every other workload's oracle forbids. So a seed with this fault has
its own traffic (`tokens`), steps (`plan`, `story`), operator (`runbook`) and oracles (`verdicts`).
"""

__all__ = ()
