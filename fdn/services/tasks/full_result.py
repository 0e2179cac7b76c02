"""Reading of a task together with its complete result, however large.

`fdn.task.get` omits a large result, which is stored as a file of chunks. The HTTP gateway and the clients on the `data`
channel do not download chunks themselves, so the node does it for them.
"""

import msgspec

from fdn.runtime.parts.part import Part
from fdn.services.tasks.requests import AwaitTasks, GetTask, ReadTaskChunk, TaskInfo
from fdn.services.tasks.value_encoding import join_file_chunks
from fdn.transports.offload import offload

__all__ = ("get_task_with_result",)


async def get_task_with_result(tasks: Part, request: GetTask) -> TaskInfo:
    """Handle `fdn.task.get`. A succeeded task's `result` is its complete MessagePack, as `msgspec.Raw`."""
    info = await tasks.respond(request, None)
    if info.state != "succeeded":
        return info
    [end] = await tasks.respond(AwaitTasks(info.name, [info.id]), None)
    if end.state != "succeeded":  # the task has passed `keep` meanwhile
        return await get_task_with_result(tasks, request)
    packed = end.packed
    if (file := end.file) is not None:
        chunks = [await tasks.respond(ReadTaskChunk(info.name, file, index), None) for index in range(file.chunks)]
        packed = await offload(join_file_chunks, file, chunks)
    return msgspec.structs.replace(info, result=msgspec.Raw(packed))
