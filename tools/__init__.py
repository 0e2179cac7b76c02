"""The entry point for development tasks: `python3 -m tools VERB`. It runs on a bare Python, with nothing installed."""
