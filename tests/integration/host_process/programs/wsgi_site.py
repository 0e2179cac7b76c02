"""For gunicorn: the master makes the client before it forks. Each worker starts its own node."""

import functools
import os

import sender

own = functools.cache(sender.started)
if not sender.IS_NODE:
    own()


def app(request, start_response):
    if turn := request["QUERY_STRING"]:
        sender.send(own(), turn)
    start_response("200 OK", [])
    return [b"%d" % os.getpid()]
