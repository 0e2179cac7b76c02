/* The client as a whole: it dispatches incoming envelopes, moves to the next node, and polls. */
#include "inside.h"

#include <errno.h>
#include <inttypes.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>
#include <zmq.h>

#define LINGER_MS 1000 /* for BYE; a node that is gone keeps nobody waiting longer */
#define REDIAL_MS_MAX 1000

static const uint64_t REQUEST_WINDOW[2] = {256, 1 << 20};

/* --- what comes in ---------------------------------------------------------------------------------------------- */

static void on_call(connection *from, const envelope *heard)
{
    fdn *client = from->client;
    registration *made = client->registrations;
    while (made && !(made->service && strlen(made->to) == heard->to.size && memcmp(made->to, heard->to.at, heard->to.size) == 0))
        made = made->next;
    call_state *call = new_call(client, from->channel, true, heard->id, heard->to);
    fdn_call *served = &call->call;
    served->wants_answer = heard->kind == CALL;
    served->body = mp_copy(heard->body);
    served->headers = mp_copy(mp_find_integer(heard->meta, META_HEADERS));
    served->origin = mp_copy(mp_find_integer(heard->meta, META_ORIGIN));
    served->deadline_ms = heard->deadline_ms;
    served->request_stream = mp_peek(mp_find_integer(heard->meta, META_REQUEST_STREAM)).truth;
    if (heard->deadline_ms > 0 && heard->deadline_ms < INT64_MAX / 2)
        call->deadline_at = now_ms() + (int64_t)heard->deadline_ms;
    memcpy(call->window, REQUEST_WINDOW, sizeof call->window);
    call->sends = true;
    call->allowed[0] = call->allowed[1] = UNLIMITED;
    read_pair(mp_find_integer(heard->meta, META_WINDOW), 0, call->allowed);
    if (made == NULL)
        fdn_fail(served, "not_found", "nobody serves this name here", NULL);
    else if (made->takes_stream != served->request_stream)
        fdn_fail(served, "bad_request", made->takes_stream ? "takes a request stream" : "takes no request stream", NULL);
    else
        client->handlers.called(client->user, made->id, served);
}

static void on_event(fdn *client, const envelope *heard)
{
    fdn_event event = {.subject = heard->to, .body = heard->body};
    event.headers = mp_find_integer(heard->meta, META_HEADERS);
    event.origin = mp_find_integer(heard->meta, META_ORIGIN);
    event.missed = mp_number(mp_find_integer(heard->meta, META_MISSED), 0);
    if (find_registration(client, heard->id))
        client->handlers.event(client->user, heard->id, &event);
}

static void on_stream_credit(call_state *call, mp_span body)
{
    uint64_t totals[2];
    if (call == NULL || !call->sends || !read_pair(body, 0, totals))
        return;
    raise_totals(call->allowed, totals);
    if (within(call->sent, call->allowed) && call->blocked) {
        call->blocked = false;
        call->call.client->handlers.room(&call->call);
    }
}

static void on_end(call_state *call, mp_span body)
{
    if (call == NULL)
        return;
    call->call.streamed = true;
    finish(call, mp_peek(body).type == MP_MAP ? body : (mp_span){0});
}

static void on_error(fdn *client, call_state *call, const envelope *heard)
{
    registration *made = find_registration(client, heard->id);
    if (made)
        on_registration_error(client, made, heard->body, call != NULL);
    if (call)
        finish(call, heard->body);
    if (heard->id == 0) {
        report(client, "the node refused a cast or an event", message_of(heard->body));
        client->has_losses = true;
    }
}

static void on_reply(fdn *client, call_state *call, const envelope *heard)
{
    registration *made = find_registration(client, heard->id);
    if (made)
        made->was_accepted = made->is_confirmed = true;
    if (call) {
        call->over = true;
        came(call, heard->body, false);
        finish(call, (mp_span){0});
    }
}

void on_envelope(connection *from, const envelope *heard)
{
    fdn *client = from->client;
    static const char request[] = "request";
    bool of_request = heard->to.size == strlen(request) && memcmp(heard->to.at, request, heard->to.size) == 0;
    call_state *ours = find_call(client, from->channel, false, heard->id);
    call_state *served = find_call(client, from->channel, true, heard->id);
    call_state *reader = of_request ? served : ours;
    switch (heard->kind) {
    case CALL:
    case CAST:
        on_call(from, heard);
        break;
    case CANCEL:
        if (served)
            leave(served, true);
        break;
    case REPLY:
        on_reply(client, ours, heard);
        break;
    case ERROR:
        on_error(client, ours, heard);
        break;
    case ITEM:
        if (reader == NULL)
            break;
        if (ours == reader && !ours->windowed) { /* one answer was wanted */
            cancel(ours);
            fail_with(ours, "bad_request", "it answers with a stream", false);
            break;
        }
        reader->call.streamed = true;
        came(reader, heard->body, true);
        break;
    case END:
        on_end(reader, heard->body);
        break;
    case CREDIT:
        on_stream_credit(of_request ? ours : served, heard->body);
        break;
    case EVENT:
        on_event(client, heard);
        break;
    case CORE:
        on_flow_notice(from, heard);
        break;
    }
}

/* --- connections ------------------------------------------------------------------------------------------------ */

/* Leaves the node after the end of one connection. Sent calls fail, and unsent calls wait for the next node. */
void lose(connection *lost, const char *why)
{
    fdn *client = lost->client;
    char text[256];
    if (lost->state == CLOSED)
        return;
    snprintf(text, sizeof text, "%s: %s", lost->endpoint, why);
    bool was_up = client->up;
    client->up = false;
    for (int i = 0; i < CHANNELS; i++) {
        connection *each = &client->connections[i];
        if (each->state == OPEN && each->has_flows && each->transmitted > 0) {
            each->former_node = mp_copy(mp_find(client->identity, "node"));
            each->former_epoch = each->epoch;
        }
        shut(each);
        report_unconfirmed(each, each->transmitted, text);
    }
    client->way = (client->way + 1) % client->ways;
    if (!was_up) {
        if (client->refusal.size == 0)
            client->refusal = failure_body("unreachable", text_span(text), NULL, true);
        if (++client->tried == client->ways) {
            /* Many clients lose a node at the same moment; they do not come back at the same moment. */
            client->redial_at = now_ms() + client->pause / 2 + (int64_t)(chance() % (uint64_t)client->pause) / 2;
            client->pause = client->pause * 2 < REDIAL_MS_MAX ? client->pause * 2 : REDIAL_MS_MAX;
            client->tried = 0;
            (client->handlers.unreachable)(client->user, client->refusal); /* C23 has a macro of this name */
            release(&client->refusal);
        }
        return;
    }
    client->redial_at = now_ms();
    for (registration *made = client->registrations; made; made = made->next)
        made->due_at = 0;
    client->handlers.lost(client->user, text);
    for (call_state *call = client->calls; call; call = call->next) {
        if (call->over || call->dead)
            continue;
        if (call->call.served)
            leave(call, true);
        else if (call->is_sent)
            fail_with(call, "unreachable", text, false); /* not retryable, because the call may have run */
    }
}

/* Dial what is wanted and not yet there. */
static void see_to_connections(fdn *client)
{
    connection *first = &client->connections[COORDINATION];
    if (first->state == CLOSED && now_ms() >= client->redial_at) {
        const char *endpoint = client->endpoints[client->way * client->endpoint_count / client->ways];
        dial(first, endpoint, strlen(endpoint));
    }
    send_registrations(client);
    for (int i = 0; i < CHANNELS; i++) {
        connection *other = &client->connections[i];
        if (!client->up || other->state != CLOSED || (!other->exempt.first && !other->waiting.first))
            continue;
        mp_span endpoint = mp_peek(mp_find(mp_find(client->identity, "endpoints"), CHANNEL_NAMES[i])).octets;
        if (endpoint.size > 0)
            dial(other, (const char *)endpoint.at, endpoint.size);
    }
}

/* --- the client ------------------------------------------------------------------------------------------------- */

/* What stands in for the handlers that the user has left out. */
static void no_connected(void *user, mp_span identity) { (void)user, (void)identity; }
static void no_lost(void *user, const char *why) { (void)user, (void)why; }
static void no_event(void *user, uint64_t id, const fdn_event *event) { (void)user, (void)id, (void)event; }
static void no_called(void *user, uint64_t id, fdn_call *call) { (void)user, (void)id, (void)call; }
static void no_withdrawn(void *user, uint64_t id, mp_span failure) { (void)user, (void)id, (void)failure; }
static void no_news(fdn_call *call) { (void)call; }

static fdn_handlers with_all(fdn_handlers given)
{
    return (fdn_handlers){
        .connected = given.connected ? given.connected : no_connected,
        .unreachable = given.unreachable ? given.unreachable : no_connected,
        .lost = given.lost ? given.lost : no_lost,
        .event = given.event ? given.event : no_event,
        .called = given.called ? given.called : no_called,
        .withdrawn = given.withdrawn ? given.withdrawn : no_withdrawn,
        .arrived = given.arrived ? given.arrived : no_news,
        .room = given.room ? given.room : no_news,
        .over = given.over ? given.over : no_news,
    };
}

fdn *fdn_open(const char *cluster, const char *name, const char *const *endpoints, const fdn_handlers *handlers, void *user)
{
    if (endpoints == NULL || endpoints[0] == NULL)
        return NULL;
    fdn *client = mp_room(sizeof *client);
    size_t size = strlen(name) + 18;
    client->context = zmq_ctx_new();
    client->handlers = with_all(handlers ? *handlers : (fdn_handlers){0});
    client->user = user;
    client->cluster = text_copy(cluster, strlen(cluster));
    client->name = text_copy(name, strlen(name));
    client->node = mp_room(size);
    snprintf(client->node, size, "%s-%016" PRIx64, name, chance());
    while (endpoints[client->endpoint_count])
        client->endpoint_count++;
    client->endpoints = mp_room((client->endpoint_count + 1) * sizeof *client->endpoints);
    for (size_t i = 0; i < client->endpoint_count; i++)
        client->endpoints[i] = text_copy(endpoints[i], strlen(endpoints[i]));
    client->ways = client->endpoint_count;
    client->pause = REDIAL_MS_MIN;
    client->last_id = chance() >> 16; /* a late answer to an earlier life meets nobody */
    client->last_epoch = (uint64_t)time(NULL) * 1000;
    for (int i = 0; i < CHANNELS; i++)
        client->connections[i] = (connection){.client = client, .channel = i};
    return client;
}

void fdn_use_keys(fdn *client, const uint8_t *own, const uint8_t *secret, const uint8_t *nodes, size_t node_count)
{
    memcpy(client->own_key, own, KEY_SIZE);
    memcpy(client->secret, secret, KEY_SIZE);
    client->node_keys = mp_room(node_count * KEY_SIZE);
    memcpy(client->node_keys, nodes, node_count * KEY_SIZE);
    client->node_key_count = node_count;
    client->ways = client->endpoint_count * node_count;
}

void fdn_close(fdn *client)
{
    mp_writer body = {0};
    int linger = LINGER_MS;
    if (client == NULL)
        return;
    client->handlers = with_all((fdn_handlers){0}); /* the program may have freed their state */
    drain(&client->connections[DATA]);
    drain(&client->connections[EVENTS]);
    mp_map(&body, 1);
    mp_str(&body, "reason");
    mp_str(&body, "done");
    for (int i = CHANNELS - 1; i >= 0; i--) { /* coordination is last, because its end fails a worker's open runs */
        connection *open = &client->connections[i];
        if (open->state == OPEN) {
            outgoing bye = {.deadline_at = NEVER, .envelope = {.kind = BYE, .body = mp_written(&body)}};
            pump(open);
            zmq_setsockopt(open->socket, ZMQ_LINGER, &linger, sizeof linger);
            transmit(open, &bye);
        }
        shut(open);
        clear_queue(&open->waiting);
        release(&open->former_node);
    }
    mp_free(&body);
    zmq_ctx_term(client->context);
    while (client->calls) {
        client->calls->dead = true;
        sweep(client);
    }
    while (client->registrations)
        remove_registration(client, client->registrations->id);
    for (size_t i = 0; i < client->endpoint_count; i++)
        free(client->endpoints[i]);
    free(client->endpoints);
    free(client->node_keys);
    free(client->cluster);
    free(client->name);
    free(client->node);
    release(&client->identity);
    release(&client->refusal);
    free(client);
}

void fdn_listen(fdn *client, const char *channel, bool listening)
{
    connection *open = &client->connections[channel_of(channel)];
    open->deaf = !listening;
    limit_unread(open);
}

static long until_next(const fdn *client, long timeout_ms)
{
    int64_t now = now_ms(), next = timeout_ms < 0 ? NEVER : now + timeout_ms;
    for (const call_state *call = client->calls; call; call = call->next)
        if (!call->over && call->deadline_at < next)
            next = call->deadline_at;
    for (int i = 0; i < CHANNELS; i++)
        if (client->connections[i].state == GREETING && client->connections[i].greeting_until < next)
            next = client->connections[i].greeting_until;
    for (int i = 0; i < CHANNELS; i++)
        if (client->connections[i].held.first && client->connections[i].allowances_void_at < next)
            next = client->connections[i].allowances_void_at;
    for (const registration *made = client->registrations; made && client->up; made = made->next)
        if (made->due_at < next)
            next = made->due_at;
    if (client->connections[COORDINATION].state == CLOSED && client->redial_at < next)
        next = client->redial_at;
    return next == NEVER ? -1 : next <= now ? 0 : (long)(next - now);
}

/* Returns whether a call may have more to send. */
static bool see_to_calls(fdn *client)
{
    int64_t now = now_ms();
    bool more = false;
    for (call_state *call = client->calls; call; call = call->next) {
        connection *through = &client->connections[call->channel];
        if (!call->dead && call->deadline_at <= now)
            late(call);
        if (call->blocked && !call->over && within(call->sent, call->allowed) && through->waiting.size < QUEUE_MAX) {
            call->blocked = false;
            client->handlers.room(&call->call);
            more = true;
        }
    }
    if (client->poll_depth == 1) /* an outer poll may still use a dead call */
        sweep(client);
    return more;
}

/* Send what can be sent, and let calls that waited for room go on, until nothing moves. */
static void settle(fdn *client)
{
    do {
        see_to_connections(client);
        for (int i = 0; i < CHANNELS; i++)
            pump(&client->connections[i]);
    } while (see_to_calls(client));
}

static bool poll_once(fdn *client, int fd, long timeout_ms)
{
    zmq_pollitem_t items[1 + 2 * CHANNELS] = {{.fd = fd, .events = ZMQ_POLLIN}};
    connection *polled[CHANNELS];
    int count = 0;
    settle(client);
    for (int i = 0; i < CHANNELS; i++) {
        connection *open = &client->connections[i];
        if (open->state == CLOSED)
            continue;
        /* A queue that only waits for credit must not keep us awake. */
        bool writes = open->exempt.first || (open->waiting.first && within(open->sent, open->granted));
        writes = writes && open->state == OPEN;
        short events = (short)((open->deaf ? 0 : ZMQ_POLLIN) | (writes ? ZMQ_POLLOUT : 0));
        items[1 + 2 * count] = (zmq_pollitem_t){.socket = open->socket, .events = events};
        items[2 + 2 * count] = (zmq_pollitem_t){.socket = open->monitor, .events = ZMQ_POLLIN};
        polled[count++] = open;
    }
    if (zmq_poll(items, 1 + 2 * count, until_next(client, timeout_ms)) < 0)
        return false;
    for (int i = 0; i < count; i++) {
        void *socket = items[1 + 2 * i].socket;
        /* First what it said, then that it is gone: the last words count. A handler may have closed it by now. */
        if (polled[i]->state != CLOSED && polled[i]->socket == socket)
            receive(polled[i]);
        if (polled[i]->state != CLOSED && polled[i]->socket == socket && items[2 + 2 * i].revents)
            watch(polled[i]);
        /* After the reading, because WELCOME may have waited for a program that was busy. */
        if (polled[i]->state == GREETING && now_ms() >= polled[i]->greeting_until)
            lose(polled[i], "did not answer HELLO");
        if (polled[i]->allowance_count > 0 && now_ms() >= polled[i]->allowances_void_at)
            lift_limits(polled[i]);
    }
    settle(client);
    return items[0].revents != 0; /* the end of a pipe is readable too */
}

bool fdn_poll(fdn *client, int fd, long timeout_ms)
{
    client->poll_depth++;
    bool is_readable = poll_once(client, fd, timeout_ms);
    client->poll_depth--;
    return is_readable;
}

fdn_taken fdn_wait(fdn_call *call, mp_span *value)
{
    fdn_taken taken;
    while ((taken = fdn_take(call, value)) == FDN_NOTHING)
        fdn_poll(call->client, -1, SLICE_MS);
    return taken;
}
