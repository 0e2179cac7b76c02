"""Benchmarks of fdn on real processes: the implementation of the `fdn bench` commands.

Most benchmarks have two modules. The first runs in the *controller*, the `fdn bench` process: it starts worker
processes, sends them commands and computes the report. The second, named `*_nodes`, runs inside the workers and makes
the measured traffic. `fdn.bench.worker` describes the protocol between the two.

The contestants of a benchmark take turns in short *rounds*, and most reports give the median over the rounds. A busy
period of the machine therefore slows all contestants alike.
"""

__all__ = ()
