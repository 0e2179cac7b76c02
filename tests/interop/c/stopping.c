/* The orderly stop of a client: section 9.4 of docs/spec/0001-wire.md. */
#include "inside.h"

#include <stdlib.h>
#include <zmq.h>

#define OUTAGE_MS 10000 /* the longest wait for any node */

/* Polls until `is_done`. Returns false if the nodes have made no progress for STALL_MS, or for OUTAGE_MS without a node. */
static bool poll_until(fdn *client, bool (*is_done)(fdn *))
{
    int64_t progress_at = now_ms(), up_at = progress_at;
    for (long timeout_ms = 0; !is_done(client); timeout_ms = SLICE_MS) {
        EACH_CONNECTION (each, client) {
            if (each->session->up)
                up_at = now_ms();
            if (each->channel == COORDINATION)
                continue;
            note_acknowledged_bytes(each);
            if (each->progress_at > progress_at)
                progress_at = each->progress_at;
        }
        if (now_ms() >= progress_at + STALL_MS || now_ms() >= up_at + OUTAGE_MS)
            return false;
        poll_inside(client, -1, timeout_ms, 0);
    }
    return true;
}

static bool has_sent_its_posts(fdn *client)
{
    EACH_CONNECTION (each, client)
        if (each->transmitted < each->drains_after && each->transmitted < each->posted)
            return false;
    return true;
}

static bool is_drained(fdn *client)
{
    return client->registrations == NULL;
}

bool fdn_drain(fdn *client)
{
    see_to_fork(client);
    /* UNSUBSCRIBE needs no credit, so it would overtake this client's messages for its own services. */
    EACH_CONNECTION (each, client)
        each->drains_after = each->posted;
    bool has_sent = !current(client)->up || poll_until(client, has_sent_its_posts);
    client->is_draining = true;
    bool is_complete = poll_until(client, is_drained);
    client->is_draining = false;
    while (client->registrations)
        fdn_withdraw(client, client->registrations->id);
    return has_sent && is_complete;
}

static bool has_said_everything(fdn *client)
{
    for (uint64_t number = client->oldest; number <= client->newest; number++)
        if (!is_session_confirmed(session_at(client, number)))
            return false;
    return true;
}

static void free_client(fdn *client)
{
    for (call_state *call = client->calls; call; call = call->next)
        call->dead = true;
    sweep(client);
    for (size_t i = 0; i < SESSIONS_MAX; i++)
        release(&client->sessions[i].identity);
    for (int i = 0; i < CHANNELS; i++)
        release(&client->lost[i].node);
    for (size_t i = 0; i < client->endpoint_count; i++)
        free(client->endpoints[i]);
    free(client->endpoints);
    free(client->node_keys);
    free(client->cluster);
    free(client->name);
    free(client->node);
    release(&client->refusal);
    release(&client->last_refusal);
    free(client);
}

void fdn_close(fdn *client)
{
    static const char why[] = "no node confirmed them before fdn_close";
    if (client == NULL)
        return;
    client->handlers = with_all((fdn_handlers){0}); /* the program may have freed their state */
    client->is_closing = true;
    see_to_fork(client);
    EACH_CONNECTION (each, client)
        pump(each);
    for (call_state *call = client->calls; call; call = call->next)
        if (!call->call.served && !call->is_sent)
            cancel(call);
    while (client->registrations)
        fdn_withdraw(client, client->registrations->id);
    poll_until(client, has_said_everything);
    for (uint64_t number = client->oldest; number <= client->newest + 1; number++) {
        say_bye(session_at(client, number), NULL);
        end_session(session_at(client, number), why);
    }
    flush_drops(client); /* their reasons differ */
    EACH_CONNECTION (each, client)
        discard(client, &each->waiting, "no node took them before fdn_close");
    flush_drops(client);
    zmq_ctx_term(client->context);
    free_client(client);
}
