"""The common services and one task. The other tests' nodes need no partitions."""

from tests.integration.apps import app


@app.task
async def square(number: int) -> int:
    return number * number
