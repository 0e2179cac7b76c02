"""The folder that goes on PYTHONPATH, so that a started process runs its sitecustomize.py."""

from pathlib import Path

STARTUP = str(Path(__file__).parent)
