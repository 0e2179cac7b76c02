/* Subscriptions, services, workers and consumers: sections 4.5, 4.7 and 9.3 of docs/spec/0001-wire.md.
 *
 * A registration lasts until the program or a node ends it. Its SUBSCRIBE is sent after each WELCOME, and has no
 * deadline, so no outage is too long. The call that the program gets only observes the first answer. */
#include "inside.h"

#include <stdlib.h>
#include <string.h>

#define RESUBSCRIBE_MS 1000

void send_registrations(fdn *client)
{
    int64_t now = now_ms();
    for (registration *made = client->registrations; made && client->up; made = made->next) {
        if (made->due_at > now)
            continue;
        made->due_at = NEVER;
        made->is_confirmed = false;
        envelope sent = {.kind = SUBSCRIBE, .to = text_span(made->to), .id = made->id, .body = made->body};
        enqueue(&client->connections[made->channel], sent, NULL, NEVER);
    }
}

static fdn_call *add_registration(fdn *client, registration fresh)
{
    registration *made = mp_room(sizeof *made);
    *made = fresh;
    made->id = ++client->last_id;
    made->next = client->registrations;
    client->registrations = made;
    send_registrations(client);
    call_state *call = new_call(client, made->channel, false, made->id, text_span(made->to));
    for (int i = 0; i < 2; i++)
        call->window[i] = call->granted[i] = UNLIMITED;
    call->deadline_at = now_ms() + 2 * CALL_MS;
    return &call->call;
}

fdn_call *fdn_subscribe(fdn *client, const char *pattern, mp_span options)
{
    char *to = text_copy(pattern, strlen(pattern));
    return add_registration(client, (registration){.channel = EVENTS, .to = to, .body = mp_copy(options)});
}

fdn_call *fdn_serve(fdn *client, const char *name, bool takes_stream, mp_span options)
{
    registration fresh = {.channel = DATA, .to = text_copy(name, strlen(name)), .body = mp_copy(options)};
    fresh.service = true;
    fresh.takes_stream = takes_stream;
    return add_registration(client, fresh);
}

registration *find_registration(fdn *client, uint64_t id)
{
    registration *made = client->registrations;
    while (made && made->id != id)
        made = made->next;
    return made;
}

void remove_registration(fdn *client, uint64_t id)
{
    for (registration **at = &client->registrations; *at; at = &(*at)->next)
        if ((*at)->id == id) {
            registration *gone = *at;
            *at = gone->next;
            release(&gone->body);
            free(gone->to);
            free(gone);
            return;
        }
}

void fdn_withdraw(fdn *client, uint64_t id)
{
    registration *made = find_registration(client, id);
    if (made == NULL)
        return;
    enqueue(&client->connections[made->channel], (envelope){.kind = UNSUBSCRIBE, .id = id}, NULL, NEVER);
    remove_registration(client, id);
}

void on_registration_error(fdn *client, registration *made, mp_span failure, bool is_awaited)
{
    uint64_t id = made->id;
    /* A node may lack a quorum for a while, or still hold this client's earlier registration. */
    bool may_pass = made->was_accepted && !made->is_confirmed && !mp_is(mp_find(failure, "code"), "denied");
    if (!is_awaited)
        report(client, made->to, message_of(failure));
    if (may_pass) {
        made->due_at = now_ms() + RESUBSCRIBE_MS;
        return;
    }
    remove_registration(client, id);
    if (!is_awaited)
        client->handlers.withdrawn(client->user, id, failure);
}
