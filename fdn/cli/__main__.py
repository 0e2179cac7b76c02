"""Entry point of `python -m fdn.cli`, with which fdn starts child processes wherever it is installed."""

from fdn.cli.root import main

main()
