"""Asks for confirmation before an action that cannot be undone."""

import contextlib
import sys

import click

__all__ = ("confirm",)


def confirm(question: str, yes: bool) -> None:
    """Return if the user confirms at the prompt, or has passed --yes.

    Raises:
        click.UsageError: Standard input is not a terminal.
        click.Abort: The user declined.
    """
    if yes:
        return
    if not sys.stdin.isatty():
        raise click.UsageError(f"{question} There is no terminal to ask on: pass --yes to confirm")
    with contextlib.redirect_stdout(sys.stderr):  # older versions of click print a space there
        click.confirm(question, abort=True, err=True)
