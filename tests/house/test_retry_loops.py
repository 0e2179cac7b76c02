"""`tools check` rejects a retry loop outside the port."""

import textwrap

import pytest

from tools.testing.retry_loops import violations

CATCH = "try:\n    return await ask()\nexcept Error:\n    "


@pytest.mark.parametrize(
    ("module", "body", "is_rejected"),
    [
        ("notes", CATCH + "await asyncio.sleep(1)", True),
        ("notes", CATCH + "await self._pause()", True),
        ("notes", CATCH + "if passing:\n        time.sleep(1)\n        continue\n    raise", True),
        ("notes", "with contextlib.suppress(Error):\n    return await ask()\nawait port.sleep(1)", True),
        ("notes", CATCH + "raise BadRequest() from None\nawait port.sleep(1)", False),
        ("notes", "await repeat(ask)\nawait port.sleep(1)", False),
        ("system_requests/retry", CATCH + "await asyncio.sleep(1)", False),
    ],
)
def test_only_a_listed_loop_may_catch_and_sleep(tmp_path, module, body, is_rejected):
    file = tmp_path / f"{module}.py"
    file.parent.mkdir(exist_ok=True)
    file.write_text("async def with_retries():\n    while True:\n" + textwrap.indent(body, " " * 8))
    assert list(violations(tmp_path)) == [f"{file}:2: with_retries has a retry loop of its own"] * is_rejected
