import copy
import json
import types

import msgspec

from fdn.values.tables import AttributeDict, TableList, TableTuple


def test_a_table_is_escaped_and_bounded():
    html = TableTuple([AttributeDict(key="<b>", value=b"x" * 9999)] * 130)._repr_html_()
    assert html.count("&lt;b&gt;") == 100
    assert "30 more" in html
    assert "x" * 60 not in html


def test_a_terminal_gets_aligned_columns():
    shown = []
    for rows in ([AttributeDict(key="a\nb", n=1.5)], []):
        TableList(rows)._repr_pretty_(types.SimpleNamespace(text=shown.append), False)
    assert shown == ["key     n\n'a\\nb'  1.5", "[]"]


def test_tables_stay_plain_values():
    table = TableTuple([AttributeDict(a=1)])
    assert copy.deepcopy(table) == ({"a": 1},)
    assert json.loads(json.dumps(table)) == msgspec.msgpack.decode(msgspec.msgpack.encode(table)) == [{"a": 1}]
    assert not hasattr(table[0], "b")
