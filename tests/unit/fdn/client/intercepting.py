"""Records and fails the system requests of a client."""


def intercept(client, fail=lambda request, payload: None):
    """Return the list of the client's requests. A request raises the error that `fail` returns for it."""
    call, sent = client._operations.call, []

    def recorded(request, payload, **options):
        sent.append((request, payload))
        if error := fail(request, payload):
            raise error
        return (yield from call(request, payload, **options))

    client._operations.call = recorded
    client._port.send = lambda request, payload, timeout_s: client._run_steps(
        recorded(request, payload, timeout=timeout_s, headers=None, retry=None, channel="coordination")
    )
    return sent
