"""The names that the manual of 97aa6bf83 shows as current. With that release's fdn: documented_names.py > names.txt

`--compare [names.txt]` lists those that this fdn lacks, and ends with 1 unless the changelog's newest section mentions each.
A mention is one entry whose code names the thing and its owner: `node.leave()`, `subscribe(latest=)`, `fdn kv put --ttl`, `tasks.slots`.
The section of 0.6.0 excuses nothing. The mention of a missing class, method or command covers all that belongs to it.
"""

import collections
import dis
import functools
import importlib
import inspect
import json
import pkgutil
import re
import subprocess
import sys
import tempfile
import typing
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import click
from checkout import CHECKOUT, COMMIT, unpack

import fdn

MODULES = "fdn fdn.sync fdn.testing fdn.types fdn.errors fdn.settings fdn.config_file fdn.own_process fdn.sqlalchemy fdn.django fdn.foundation"
OFFERED_ALIASES = "node_id", "node_name"  # the page "Nodes and clients" offers them as the current names
# An old name, and words of docstrings that are no parameters.
NOT_OFFERED = re.compile(
    r"fdn\.Retry(\(attempts=\)|\.attempts)|fdn\.(Error|Compacted|SoftTimeout|WorkerTimeout)\(.*"
    r"|.*(task\((delay|submit)|step\(id|claim\(queue|set\(eventual|(cast|publish)\((flush|wait)|Node\((cast|publish|serve|subscribe))=\)"
)
ABSENT = object()


def words(text: str) -> set[str]:
    return set(re.findall(r"\w+", text))


# What this fdn offers


@functools.cache
def fields(kind: type) -> set[str]:
    own = [base for base in kind.__mro__ if base.__module__.partition(".")[0] == "fdn"]
    names = {name for base in own for name in (*vars(base), *vars(base).get("__annotations__", ()))}
    for constructor in filter(inspect.isfunction, (vars(base).get("__init__") for base in own)):
        names |= {it.argval for it in dis.get_instructions(constructor) if it.opname == "STORE_ATTR"}
    return {name for name in names | set(getattr(kind, "__struct_fields__", ())) if not name.startswith("_")}


@functools.cache
def resolve(name: str) -> Any:
    """The object of a dotted name; None for a field."""
    owner, _, last = name.rpartition(".")
    parent = resolve(owner) if owner else None
    if parent is ABSENT:
        return ABSENT
    if owner and hasattr(parent, last):
        return getattr(parent, last)
    if isinstance(parent, type):
        return None if last in fields(parent) else ABSENT
    try:
        return importlib.import_module(name)
    except ImportError as error:
        if not (error.name or "fdn").startswith("fdn"):
            raise  # an optional dependency is not installed
        return ABSENT


@functools.cache
def parameters(name: str) -> set[str]:
    """`**options` stands for the keys of its TypedDict, or else for the words in code that the docstring has."""
    value, found, typed, is_open = resolve(name), set(), set(), False
    function = value.__init__ if isinstance(value, type) else value
    overloads = typing.get_overloads(function) if inspect.isfunction(function) else ()
    for form, follows in ((value, True), (function, False), *((it, True) for it in overloads)):
        try:
            listed = inspect.signature(form, follow_wrapped=follows).parameters.values()
        except (TypeError, ValueError):
            continue
        found |= {it.name for it in listed if it.kind in (it.POSITIONAL_OR_KEYWORD, it.KEYWORD_ONLY)}
        for rest in (it for it in listed if it.kind is it.VAR_KEYWORD and follows):
            scope = getattr(inspect.unwrap(function if form is value else form), "__globals__", {})
            kinds = typing.get_args(rest.annotation) or [scope.get(word) for word in words(str(rest.annotation))]
            typed |= {key for kind in kinds for key in getattr(kind, "__optional_keys__", ())}
            is_open = True
    if is_open:
        found |= typed or set(re.findall(r"`(\w+)=?`", inspect.getdoc(value) or ""))
        if name in ("fdn.Node", "fdn.App.run"):
            found |= fields(fdn.Settings)
        if name.startswith("fdn.sync.") and resolve(twin := name.replace(".sync", "")) is not ABSENT:
            found |= parameters(twin)
    return found - {"self", "port"}


@functools.cache
def subcommand(command: Any, word: str) -> Any:
    names = command.list_commands(context := click.Context(command)) if isinstance(command, click.Group) else ()
    return command.get_command(context, word) if word in names else None


def flags(command: Any) -> set[str]:
    return {
        flag for option in command.params for flag in (*option.opts, *option.secondary_opts) if flag.startswith("-")
    }


@functools.cache
def settings() -> dict[str, str]:
    """Each key with its variable. Only the generated reference lists the keys of the tables that a user names."""
    with tempfile.TemporaryDirectory() as folder:
        command = [sys.executable, "-m", "fdn", "config", "show", "--json"]
        rows = json.loads(subprocess.run(command, cwd=folder, stdout=subprocess.PIPE, check=True).stdout)
    named = re.findall(
        r"^#+ `(\w+\.NAME\.\w+)`", (CHECKOUT / "docs/reference/settings.md").read_text("utf-8"), re.MULTILINE
    )
    return dict.fromkeys(named, "") | {row["key"]: row["variable"] for row in rows}


def missing(line: str) -> str:
    """The line, or the first part of it that this fdn lacks; empty if it has all."""
    if line.startswith("setting "):
        return "" if line.split()[1] in (*settings(), *settings().values()) else line
    if line.startswith("fdn "):
        command, typed = resolve("fdn.cli.root.root"), line.split()
        for at, word in enumerate(typed[1:], 2):
            if not (word in flags(command) if word.startswith("-") else (command := subcommand(command, word))):
                return " ".join(typed[:at])
        return ""
    name, _, parameter = line.removesuffix("=)").partition("(")
    for at in range(2, name.count(".") + 2):
        if resolve(prefix := ".".join(name.split(".")[:at])) is ABSENT:
            return prefix
    return line if parameter and parameter not in parameters(name) else ""


# What the manual shows


def pages(folder: Path) -> list[list[str]]:
    """The code of each handwritten page, line by line, without the lines on aliases and the page on earlier releases."""
    found = []
    patterns = "README.md", "docs/*.md", "docs/how-to/*", "docs/runbooks/*", "docs/reference/*", "docs/examples/**/*"
    for file in sorted(file for pattern in patterns for file in folder.glob(pattern)):
        if (file.suffix not in (".md", ".py") and file.name != "Procfile") or file.name == "upgrades.md":
            continue
        text, is_code, lines = file.read_text("utf-8"), file.suffix != ".md", []
        for line in [] if text.startswith("<!-- Made from the code") else text.splitlines():
            is_code ^= line.startswith("```")
            if not re.search(r"\balias(es)?\b", line, re.IGNORECASE):
                lines.append(line if is_code else " ".join(f"`{span}`" for span in re.findall(r"`([^`]+)`", line)))
        found.append(lines)
    return found


def python_names(texts: list[str]) -> Iterator[str]:
    """A member counts where a page has both it and a way to its class: the class's name, or a member that returns the class."""
    modules, manual = MODULES.split(), "\n".join(texts)
    for package in ("fdn.django", "fdn.foundation"):
        modules += [
            f"{package}.{it.name}" for it in pkgutil.iter_modules(resolve(package).__path__) if it.name[0] != "_"
        ]
    passed = set(re.findall(r"(\w+)=(?!=)", manual))
    named: dict[str, Any] = {}
    for module in modules:
        for name in getattr(resolve(module), "__all__", ()):
            value = resolve(f"{module}.{name}")
            if callable(value) and (f"{module}.{name}" in manual or not any(value is it for it in named.values())):
                named[f"{module}.{name}"] = value
    ways = collections.defaultdict(set, ActorContext={"me"}, TaskContext={"task"})
    for name, kind in named.items():
        for member in fields(kind) if isinstance(kind, type) else ():
            value = inspect.getattr_static(kind, member, None)
            returned = getattr(getattr(value, "fget", getattr(value, "func", value)), "__annotations__", {}).get(
                "return", ""
            )
            for word in words(getattr(returned, "__name__", str(returned))):
                ways[word].add(member)

    def with_parameters(name: str, keywords: set[str]) -> Iterator[str]:
        yield name
        if callable(resolve(name)):
            yield from (f"{name}({it}=)" for it in parameters(name) & keywords)

    for text in texts:
        has, members = (
            words(text),
            set(re.findall(r"[.`](\w+)(?=[^\w =]|$| [^-a-z]| in | as | for | if )", text, re.MULTILINE)),
        )
        keywords = {*re.findall(r"(?<![\w.-])(\w+)=(?!=)", text), *re.findall(r"`(\w+)`", text)} & passed
        for name, value in named.items():
            module, _, short = name.rpartition(".")
            is_named = short in has and (module in text or module in ("fdn", "fdn.errors"))
            is_imported = short in has and re.search(rf"from {module} import .*\b{short}\b", text)
            if name in text or is_imported or (is_named and f"`{short}`" in text and short[0].isupper()):
                yield from with_parameters(name, keywords)
            is_offered = module in ("fdn", "fdn.types") or module.split(".")[1] in has
            if isinstance(value, type) and is_offered and (is_named or short.lower() in has or ways[short] & members):
                for member in fields(value) & members:
                    is_alias = (
                        "Alias of" in (inspect.getattr_static(value, member, None).__doc__ or "")
                        and member not in OFFERED_ALIASES
                    )
                    if is_alias and f"{short.lower()}.{member}(" not in text:
                        continue
                    if not issubclass(value, fdn.Error) or value is fdn.Error or member not in fields(fdn.Error):
                        yield from with_parameters(f"{name}.{member}", keywords)


def commands(shown: list[list[str]]) -> Iterator[str]:
    """A flag counts in a line with its command. By itself, it counts if only one command of its page has it."""
    for lines in shown:
        on_page, alone = {}, set()
        for line in lines:
            alone |= (bare := set(re.findall(r"`(--[\w-]+)", line)))
            for typed in re.findall(r"\bfdn ([a-z][^`|;&]*)", line):
                command, name = resolve("fdn.cli.root.root"), "fdn"
                for word in typed.split():
                    if not (inner := subcommand(command, word)):
                        break
                    command, name = inner, f"{name} {word}"
                    on_page[name] = flags(command)
                if name != "fdn":
                    used = set(re.findall(r"(?<!\S)--?[a-z][\w-]*", typed.partition(" -- ")[0])) | bare
                    yield from (f"{name} {flag}" for flag in used & on_page[name])
        yield from on_page
        for flag in alone:
            if len(owners := [name for name in on_page if flag in on_page[name]]) == 1:
                yield f"{owners[0]} {flag}"


def setting_names(texts: list[str]) -> Iterator[str]:
    """A setting counts by its whole key, by its variable, or by its last word on a page with its table."""
    for text in texts:
        dotted = {
            re.sub(r"^(services|streams|federation)\.[^.]+\.", r"\1.NAME.", it)
            for it in re.findall(r"\w+(?:\.[\w*]+)+", text)
        }
        alone = set(re.findall(r"(?:^|(?<=`))(\w+)(?=`| ?=)", text, re.MULTILINE))
        tables, has = set(re.findall(r"(?:^|`)\[(\w+)[].]", text, re.MULTILINE)), words(text)
        for key, variable in settings().items():
            first, *rest = key.split(".")
            is_alone = rest[-1] in alone and first in tables if rest else key in alone
            if is_alone or key in dotted or variable in has:
                yield f"setting {key}"
            if variable in has:
                yield f"setting {variable}"


# The comparison


def is_mentioned(name: str, entries: list[str]) -> bool:
    if name.startswith("setting "):
        needed = [name.split()[1]]
    elif name.startswith("fdn "):
        needed = list(re.split(r" (?=-)", name))
    else:
        needed = [part for part in re.findall(r"\w+", name)[-2:] if part != "fdn"]
    patterns = [rf"(?<![\w-]){re.escape(part)}(?![\w-])" for part in needed]
    return any(all(re.search(pattern, entry, re.IGNORECASE) for pattern in patterns) for entry in entries)


def compare(file: Path) -> int:
    lines = file.read_text().splitlines()
    section = re.split(r"^## ", (CHECKOUT / "CHANGELOG.md").read_text("utf-8"), flags=re.MULTILINE)[1]
    entries = (
        []
        if section.startswith("[0.6.0]")
        else [" ".join(re.findall(r"`([^`]+)`", it)) for it in re.split(r"\n(?! )", section)]
    )
    gone = sorted(set(map(missing, lines)) - {""})
    broken = [name for name in gone if not is_mentioned(name, entries)]
    for name in gone:
        print("BROKEN" if name in broken else "in the changelog:", name)
    verdict = "BROKEN" if broken or not lines else "ok"
    print(f"{verdict}: {len(lines)} names of {COMMIT}, {len(gone)} missing, {len(broken)} of them not in the changelog")
    return verdict != "ok"


if __name__ == "__main__":
    import django.conf

    django.conf.settings.configure(INSTALLED_APPS=["fdn.django.outbox"])
    django.setup()
    if "--compare" in sys.argv:
        name = (sys.argv[2:] or ["names.txt"])[0]
        sys.exit(compare(Path(name) if Path(name).exists() else Path(__file__).with_name(name)))
    with tempfile.TemporaryDirectory() as scratch:
        unpack(Path(scratch), "README.md", "docs")
        shown = pages(Path(scratch))
    texts = ["\n".join(lines) for lines in shown]
    names = {*python_names(texts), *commands(shown), *setting_names(texts)}
    print(*sorted(name for name in names if not NOT_OFFERED.fullmatch(name)), sep="\n")
