"""Commands name the members that are too old to obey them."""

import click
import pytest

from fdn.cli.member_versions import warn_of_old_members

MEMBERS = [
    {"name": "first", "status": "alive", "version": "0.1.0", "pid": None},
    {"name": "second", "status": "alive", "version": "0.1.0", "pid": 7},
    {"name": "gone", "status": "dead", "version": "0.1.0", "pid": None},
    {"name": "new", "status": "alive", "version": "0.2.0", "pid": 8},
]


@pytest.mark.parametrize(
    ("words", "named"),
    [
        ("stream create", ["first"]),
        ("config set", ["first"]),
        ("stream purge", ["first", "second"]),
        ("retire", ["first", "second"]),
        ("kv put", []),
    ],
)
def test_a_command_names_each_member_that_ignores_it_once(words, named, capsys):
    context = None
    for word in ("fdn", *words.split()):
        context = click.Context(click.Command(word), context)
    with context:
        for _ in range(2):
            warn_of_old_members(lambda: MEMBERS)
    assert [line.split()[1] for line in capsys.readouterr().err.splitlines()] == named
