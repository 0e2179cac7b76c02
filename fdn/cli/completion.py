"""`fdn completion`: prints the shell script that completes commands and the cluster's names."""

import sys
from collections.abc import Mapping
from typing import Final

import click
from click.shell_completion import get_completion_class, shell_complete

from fdn.cli.completers import COMPLETE_VARIABLE
from fdn.cli.examples import examples
from fdn.cli.options import Invocation, output_options

__all__ = ("command", "complete")

_SHELLS: Final = ("bash", "zsh", "fish")


@examples(
    'eval "$(fdn completion bash)"   # for this shell; in ~/.bashrc for every one',
    'eval "$(fdn completion zsh)"',
    "fdn completion fish > ~/.config/fish/completions/fdn.fish",
)
@click.command("completion")
@output_options
@click.argument("shell", type=click.Choice(_SHELLS))
@click.pass_obj
def command(invocation: Invocation, /, shell: str) -> None:
    """Print the shell completion script.

    The script also completes names, such as members and services, if the current cluster answers promptly.
    """
    found = get_completion_class(shell)
    assert found is not None
    script = found(click.Command("fdn"), {}, "fdn", COMPLETE_VARIABLE)
    # Not `script.source()`, which starts bash to check its version, and may complain on standard error.
    source = script.source_template % script.source_vars()
    if invocation.is_json:
        invocation.emit({"shell": shell, "script": source})
    else:
        sys.stdout.write(source + "\n")


def complete(root: click.Command, environment: Mapping[str, str]) -> int:
    """Serve a shell's completion request, and return the exit status."""
    return shell_complete(root, {}, "fdn", COMPLETE_VARIABLE, environment.get(COMPLETE_VARIABLE, ""))
