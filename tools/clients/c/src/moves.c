/* Open calls follow the client to its next node: section 6.5 of docs/spec/0001-wire.md.
 *
 * The client names its next `data` connection to each former node. That node marks the last frame of each call that it
 * hands over. The client echoes the marker behind its own frames, and goes on with the call on the named connection. */
#include "inside.h"

/* Returns whether the node of a connection has a call that may move, or may still begin one. */
static bool has_calls(const connection *of)
{
    if (of->state != OPEN)
        return false;
    for (const call_state *call = of->client->calls; call; call = call->next)
        if (call->through == of && !call->over && !call->dead && (call->call.wants_answer || !call->call.served))
            return true;
    return has_registrations(of);
}

static connection *data_at(fdn *client, uint64_t number)
{
    return &session_at(client, number)->connections[DATA];
}

bool awaits_moving_calls(const connection *of)
{
    fdn *client = of->client;
    for (uint64_t number = client->oldest; number < client->newest && of == data_at(client, client->newest); number++)
        if (has_calls(data_at(client, number)))
            return true;
    return false;
}

void name_next_connection(fdn *client)
{
    const connection *next = data_at(client, client->newest);
    for (uint64_t number = client->oldest; number < client->newest && next->state == OPEN; number++) {
        connection *former = data_at(client, number);
        mp_writer body = {0};
        if (former->next_epoch == next->epoch || !has_calls(former))
            continue;
        former->next_epoch = next->epoch;
        mp_array(&body, 2);
        mp_raw(&body, mp_find(next->session->identity, "node"));
        mp_uint(&body, next->epoch);
        enqueue(former, (envelope){.kind = CORE, .to = text_span("fdn.next"), .body = mp_written(&body)}, NULL, NEVER);
        mp_free(&body);
    }
}

bool may_get_calls(const session *of)
{
    const connection *next = &of->connections[DATA];
    fdn *client = next->client;
    for (uint64_t number = client->oldest; next->state == OPEN && data_at(client, number) != next; number++)
        if (data_at(client, number)->next_epoch >= next->epoch && has_calls(data_at(client, number)))
            return true;
    return false;
}

static connection *open_with_epoch(fdn *client, uint64_t epoch)
{
    EACH_CONNECTION (each, client)
        if (each->channel == DATA && each->state == OPEN && each->epoch == epoch)
            return each;
    return NULL;
}

void on_marker(connection *from, call_state *call, const envelope *marker)
{
    static const uint8_t echo_meta[] = {0x81, META_NEXT, 0xa0};
    if (call == NULL || call->through != from) /* the call has ended, and its last frame replaces the echo */
        return;
    connection *next = open_with_epoch(from->client, mp_number(mp_find_integer(marker->meta, META_NEXT), 0));
    if (next == NULL) {
        abort_call(call, "unreachable", "the client has lost the node to which the call moves");
        return;
    }
    envelope echo = {.kind = END, .id = marker->id, .meta = {echo_meta, sizeof echo_meta}};
    echo.to = text_span(call->call.served ? "" : "request");
    enqueue(from, echo, NULL, NEVER);
    call->through = next;
}
