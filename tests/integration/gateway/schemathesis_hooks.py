"""Loaded by Schemathesis: a stream of server-sent events may never end, so read only its first event."""

import requests.adapters

_send = requests.adapters.HTTPAdapter.send


def send(self, request, **options):
    response = _send(self, request, **options | {"stream": True})
    if response.headers.get("Content-Type") == "text/event-stream":
        response._content, response._content_consumed = next(response.iter_content(None), b""), True
        response.raw.close()
    return response


requests.adapters.HTTPAdapter.send = send
