"""Every command line in the documents exists: parsed against the command tree, not run."""

import re
import shlex
from pathlib import Path

import click
import pytest

from fdn.cli.options import Invocation
from fdn.cli.root import root
from tests.docs.snippets import DOCUMENTS, ROOT, blocks, commands, name_of
from tools import door

# What else a reader is told to type.
SHELL = re.compile(
    r"source \.venv/bin/activate|kill -9 \d+|pip install /path/to/the/clone|dig @127\.0\.0\.1 -p \d+ .*"
    r"|export FDN_JOIN=\S+|scp -p (keys/\S+ )+10\.0\.0\.2:bakery/"  # run by tests/hosts
    r"|curl -s .?127\.0\.0\.1:74\d\d/.*|sh work\.sh"  # run by test_snippets.py
    r"|traefik (--(entrypoints|providers\.consulcatalog)\.[\w.]+=\S+ ?)+"  # run by tests/integration/services
)
IN_A_SHELL = re.compile(r"docs/(runbooks/|how-to/production)")  # test_runbooks.py types these pages into a shell

LINES = [
    pytest.param(document, command, id=f"{name_of(document)}: {command}")
    for document in DOCUMENTS
    for block in blocks(document)
    if block.language in ("console", "sh")
    for command, _ in commands(block)
    if not (IN_A_SHELL.match(name_of(document)) and re.match(r"(for|ssh|scp) |.* &$", command))
]
INLINE = [
    pytest.param(found[1].split(), id=f"{name_of(document)}: fdn {found[1]}")
    for document in DOCUMENTS
    for found in re.finditer(r"`fdn ([a-z][^`\n]*)`", document.read_text(encoding="utf-8"))
]


def resolve(arguments: list[str]) -> tuple[click.Command, click.Context, list[str]]:
    """The command that these arguments name, its parent's context, and its own arguments."""
    command: click.Command = root
    context = click.Context(root, info_name="fdn", obj=Invocation(env={}))
    while isinstance(command, click.Group) and arguments and not arguments[0].startswith("-"):
        if hasattr(command, "default_command") and not (arguments[0].isalpha() and arguments[0].islower()):
            arguments = [command.default_command, *arguments]  # a file, or the placeholder FILE
        name, *arguments = arguments
        found = command.get_command(context, name)
        assert found is not None, f"there is no command {name!r} in {context.command_path!r}"
        if isinstance(found, click.Group):
            context = click.Context(found, info_name=name, parent=context)
        command = found
    return command, context, arguments


@pytest.mark.parametrize(("document", "line"), LINES)
def test_command_exists(document: Path, line: str):
    program, *arguments = shlex.split(
        re.sub(r"^FDN_(TEST_\w+|KEY_FILE)=\S+ | > [\w./]+$| \|\| true$", "", line), comments=True
    )
    if program == "fdn":
        command, parent, rest = resolve(arguments)
        assert not isinstance(command, click.Group), f"{line} is not a whole command"
        command.make_context(command.name, rest, parent=parent).close()
    elif (program, *arguments[:2]) == ("python3", "-m", "tools"):
        assert arguments[2] in door.VERBS
    elif (program, *arguments[:1]) == ("python", "-c"):
        is_marked = any(line in block.text for block in blocks(document) if block.mark == "run")
        assert is_marked or document == ROOT / "README.md"  # run by test_snippets.py, or by test_readme.py
    elif program == "python":
        name = arguments[-1 if arguments[:2] == ["-m", "pytest"] else 0]
        assert name in {block.name for block in blocks(document)} or (ROOT / name).is_file()
    else:
        assert SHELL.fullmatch(re.sub(r" +# .*", "", line)), f"{line}: a reader is told to type what no test knows"


@pytest.mark.parametrize("arguments", INLINE)
def test_command_in_prose_exists(arguments: list[str]):
    resolve(arguments)
