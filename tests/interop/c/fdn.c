/* The client as a whole: it dispatches incoming envelopes, and polls. */
#include "inside.h"

#include <errno.h>
#include <inttypes.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>
#include <unistd.h>
#include <zmq.h>

#define RECEIVE_TURN 256 /* frames of one connection before another has its turn */
#define READING_MS_MAX 250 /* for which steady input postpones the deadlines */

static const uint64_t REQUEST_WINDOW[2] = {256, 1 << 20};

/* --- what comes in ---------------------------------------------------------------------------------------------- */

/* Tells the node that a worker's run begins. That must leave before a handler can block. */
static void announce_run(connection *from, const envelope *call)
{
    if (!is_systems(call->to) || !mp_peek(mp_find(call->body, "announce")).truth || from->state != OPEN)
        return;
    outgoing *notice = copy_of((envelope){.kind = ACK, .to = text_span("begun"), .id = call->id});
    transmit(from, notice);
    forget(notice);
}

static void on_call(connection *from, const registration *made, const envelope *heard)
{
    fdn *client = from->client;
    call_state *call = new_call(from, true, heard->id, heard->to);
    fdn_call *served = &call->call;
    served->wants_answer = heard->kind == CALL;
    call->is_cast = is_at_least_once(heard);
    served->body = mp_copy(heard->body);
    served->headers = mp_copy(mp_find_integer(heard->meta, META_HEADERS));
    served->origin = mp_copy(mp_find_integer(heard->meta, META_ORIGIN));
    served->deadline_ms = heard->deadline_ms;
    served->request_stream = mp_peek(mp_find_integer(heard->meta, META_REQUEST_STREAM)).truth;
    if (heard->deadline_ms > 0 && heard->deadline_ms < INT64_MAX / 2)
        call->deadline_at = now_ms() + (int64_t)heard->deadline_ms;
    memcpy(call->window, REQUEST_WINDOW, sizeof call->window);
    call->sends = true;
    call->is_held = !client->has_over_handler;
    call->allowed[0] = call->allowed[1] = UNLIMITED;
    read_pair(mp_find_integer(heard->meta, META_WINDOW), 0, call->allowed);
    announce_run(from, heard);
    if (made == NULL) /* which also answers `fdn.client.ping` */
        fdn_fail(served, "not_found", "nobody serves this name here", NULL);
    else if (made->takes_stream != served->request_stream)
        fdn_fail(served, "bad_request", made->takes_stream ? "takes a request stream" : "takes no request stream", NULL);
    else
        client->handlers.called(client->user, made->id, served);
}

static void on_event(fdn *client, registration *made, const envelope *heard)
{
    mp_span missed = mp_find_integer(heard->meta, META_MISSED);
    if (is_second_copy(made, heard)) {
        made->has_gap |= mp_peek(missed).integer != 0; /* the events that it counts may have come with the first copy */
        return;
    }
    fdn_event event = {.subject = heard->to, .body = heard->body};
    event.headers = mp_find_integer(heard->meta, META_HEADERS);
    event.origin = mp_find_integer(heard->meta, META_ORIGIN);
    event.missed = mp_number(missed, 0);
    event.has_gap = made->has_gap || mp_peek(missed).negative;
    made->has_gap = false;
    client->handlers.event(client->user, heard->id, &event);
}

/* An ERROR would cost a task, a durable event or an at-least-once cast an attempt. Without an answer, it goes to another
 * instance after the UNSUBSCRIBE or the BYE. */
static bool is_left_to_node(const fdn *client, const registration *made, const envelope *call)
{
    return (client->is_closing && is_systems(call->to)) || (made == NULL && is_at_least_once(call));
}

void deliver(connection *from, registration *made, const envelope *heard)
{
    fdn *client = from->client;
    handler_run run = {.outer = client->running, .registration_id = made ? made->id : 0, .began_at = now_ms()};
    run.depth = run.outer ? run.outer->depth + 1 : 1;
    run.last_id = client->last_id;
    client->running = &run;
    if (made && heard->kind != CORE && client->is_draining)
        from->progress_at = run.began_at;
    if (heard->kind == CORE && made && equals(heard->to, text_span(GAP)))
        made->has_gap = true;
    else if (heard->kind == CORE)
        on_flow_notice(from, heard);
    else if (heard->kind == END)
        on_envelope(from, heard);
    else if (made == NULL && heard->kind != CALL)
        drop_unreceived(from, heard);
    else if (heard->kind == EVENT)
        on_event(client, made, heard);
    else if (!is_left_to_node(client, made, heard))
        on_call(from, made, heard);
    client->running = run.outer;
}

static void deliver_in_turn(connection *from, const envelope *heard)
{
    registration *made = find_receiver(from->client, heard);
    if (made && keep(from, made, heard))
        return;
    if (made)
        note_begun(from, made, heard);
    deliver(from, made, heard);
}

static void on_notice(connection *from, const envelope *heard)
{
    if (equals(heard->to, text_span("fdn.draining")))
        on_draining(from, heard->body);
    else if (equals(heard->to, text_span("fdn.wedged")))
        from->session->wedge.asks_at = now_ms();
    else if (equals(heard->to, text_span("fdn.mark")) || equals(heard->to, text_span(GAP)))
        deliver_in_turn(from, heard);
    else
        on_flow_notice(from, heard);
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

static void on_error(connection *from, call_state *call, const envelope *heard)
{
    fdn *client = from->client;
    registration *made = find_registration(client, heard->id);
    if (made)
        on_registration_error(from, made, heard->body, call != NULL);
    if (call)
        finish(call, heard->body);
    if (heard->id == 0) {
        report(client, "the node refused a cast or an event", message_of(heard->body));
        client->has_losses = true;
    }
}

static void on_reply(connection *from, call_state *call, const envelope *heard)
{
    registration *made = find_registration(from->client, heard->id);
    if (made)
        on_registration_reply(from, made);
    if (heard->id == from->client->learning_call && from->session == current(from->client) && !from->client->seeks_candidate)
        learn_successors(from->client, heard->body);
    if (heard->id == from->client->members_call)
        on_members(from, heard->body);
    if (heard->id != 0 && heard->id == from->session->wedge.members_call)
        on_wedge_members(from, heard->body);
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
    call_state *ours = find_call(from, false, heard->id);
    call_state *served = find_call(from, true, heard->id);
    call_state *reader = of_request ? served : ours;
    switch (heard->kind) {
    case CALL:
    case CAST:
    case EVENT:
        deliver_in_turn(from, heard);
        break;
    case CANCEL:
        if (served)
            leave(served, true);
        else
            keep_behind_call(from, heard);
        break;
    case REPLY:
        on_reply(from, ours, heard);
        break;
    case ERROR:
        on_error(from, ours, heard);
        break;
    case ITEM:
        if (reader == NULL)
            break;
        if (ours == reader && !ours->windowed) { /* one answer was wanted */
            abort_call(ours, "bad_request", "it answers with a stream");
            break;
        }
        reader->call.streamed = true;
        came(reader, heard->body, true);
        break;
    case END:
        if (of_request && served == NULL)
            keep_behind_call(from, heard);
        else if (mp_find_integer(heard->meta, META_NEXT).size > 0)
            on_marker(from, reader, heard);
        else if (!of_request && find_registration(client, heard->id))
            on_registration_end(from, find_registration(client, heard->id));
        else
            on_end(reader, heard->body);
        break;
    case CREDIT:
        on_stream_credit(of_request ? ours : served, heard->body);
        break;
    case CORE:
        on_notice(from, heard);
        break;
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

fdn_handlers with_all(fdn_handlers given)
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

static void begin_in_process(fdn *client)
{
    size_t size = strlen(client->name) + 18;
    client->process_id = getpid();
    client->context = zmq_ctx_new();
    free(client->node);
    client->node = mp_room(size);
    snprintf(client->node, size, "%s-%016" PRIx64, client->name, chance());
}

/* A child lacks libzmq's threads, so it can neither use nor close the inherited context. */
void see_to_fork(fdn *client)
{
    if (client->process_id == getpid())
        return;
    client->parent_id = client->process_id;
    begin_in_process(client);
    if (client->monitors > 0) /* the parent has dialled */
        leave_inherited_sessions(client);
}

fdn *fdn_open(const char *cluster, const char *name, const char *const *endpoints, const fdn_handlers *handlers, void *user)
{
    if (endpoints == NULL || endpoints[0] == NULL)
        return NULL;
    fdn *client = mp_room(sizeof *client);
    client->handlers = with_all(handlers ? *handlers : (fdn_handlers){0});
    client->has_over_handler = handlers && handlers->over;
    client->user = user;
    client->cluster = text_copy(cluster, strlen(cluster));
    client->name = text_copy(name, strlen(name));
    begin_in_process(client);
    use_endpoints(client, endpoints);
    client->drops_due_at = NEVER;
    client->pause = REDIAL_MS_MIN;
    client->last_id = chance() >> 16; /* a late answer to an earlier life meets nobody */
    client->last_epoch = (uint64_t)time(NULL) * 1000;
    for (session *each = client->sessions; each < client->sessions + SESSIONS_MAX; each++)
        for (int i = 0; i < CHANNELS; i++)
            each->connections[i] = (connection){.client = client, .session = each, .channel = i};
    return client;
}

void fdn_use_keys(fdn *client, const uint8_t *own, const uint8_t *secret, const uint8_t *nodes, size_t node_count)
{
    memcpy(client->own_key, own, KEY_SIZE);
    memcpy(client->secret, secret, KEY_SIZE);
    client->node_keys = mp_room(node_count * KEY_SIZE);
    memcpy(client->node_keys, nodes, node_count * KEY_SIZE);
    client->node_key_count = node_count;
    count_ways(client);
}

void fdn_listen(fdn *client, const char *channel, bool listening)
{
    see_to_fork(client);
    client->deaf[channel_of(channel)] = !listening;
    EACH_CONNECTION (each, client)
        limit_unread(each);
}

static int64_t earlier(int64_t one, int64_t other)
{
    return one < other ? one : other;
}

static long until_next(fdn *client, long timeout_ms)
{
    int64_t now = now_ms(), next = earlier(timeout_ms < 0 ? NEVER : now + timeout_ms, client->drops_due_at);
    for (const call_state *call = client->calls; call; call = call->next)
        if (!call->over)
            next = earlier(next, call->deadline_at);
    EACH_CONNECTION (each, client) {
        if (client->has_due_kept || (each->unread.first && !client->deaf[each->channel]))
            return 0;
        if (each->state == GREETING)
            next = earlier(next, each->greeting_until);
        if (each->held.first && each->allowance_count > 0)
            next = earlier(next, each->allowances_void_at);
        if (each->session->paused_until > 0)
            next = earlier(next, each->session->paused_until);
        if (each->is_barrier)
            next = earlier(next, now + SLICE_MS);
        next = earlier(next, receipt_due_at(each));
    }
    for (const registration *made = client->registrations; made && current(client)->up; made = made->next)
        next = earlier(next, made->is_inherited ? NEVER : made->due_at);
    next = earlier(next, wedge_due_at(client));
    if (next_to_dial(client))
        next = earlier(next, client->redial_at);
    return next == NEVER ? -1 : next <= now ? 0 : (long)(next - now);
}

/* Returns whether a call may have more to send. */
static bool see_to_calls(fdn *client)
{
    int64_t now = now_ms();
    bool more = false;
    for (call_state *call = client->calls; call; call = call->next) {
        connection *through = call->through;
        if (!call->dead && call->deadline_at <= (call->call.served ? now : client->read_until))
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
        see_to_former_sessions(client);
        see_to_connections(client);
        name_next_connection(client);
        see_to_wedge(client);
        EACH_CONNECTION (each, client)
            pump(each);
    } while (see_to_calls(client));
    if (now_ms() >= client->drops_due_at)
        flush_drops(client);
}

/* A call is late only when the input up to its deadline has been read. Its answer may have waited for a busy program. */
static void note_reading(fdn *client, int64_t began_at, bool has_unread)
{
    if (has_unread && client->behind_since == 0)
        client->behind_since = began_at;
    if (has_unread && now_ms() < client->behind_since + READING_MS_MAX)
        return;
    client->read_until = has_unread ? client->behind_since : began_at;
    client->behind_since = 0;
}

static bool poll_once(fdn *client, int fd, long timeout_ms)
{
    zmq_pollitem_t items[1 + 2 * CHANNELS * SESSIONS_MAX] = {{.fd = fd, .events = ZMQ_POLLIN}};
    connection *polled[CHANNELS * SESSIONS_MAX];
    int count = 0;
    uint64_t kept_delivered = client->kept_delivered;
    settle(client);
    if (client->kept_delivered != kept_delivered) /* the program may wait for these messages */
        timeout_ms = 0;
    EACH_CONNECTION (open, client) {
        if (open->state == CLOSED)
            continue;
        /* A queue that only waits for credit must not keep us awake. */
        bool writes = open->state == OPEN && (open->exempt.first || (open->waiting.first && may_send_waiting(open)));
        short events = (short)((client->deaf[open->channel] ? 0 : ZMQ_POLLIN) | (writes ? ZMQ_POLLOUT : 0));
        items[1 + 2 * count] = (zmq_pollitem_t){.socket = open->socket, .events = events};
        items[2 + 2 * count] = (zmq_pollitem_t){.socket = open->monitor, .events = ZMQ_POLLIN};
        polled[count++] = open;
    }
    if (zmq_poll(items, 1 + 2 * count, until_next(client, timeout_ms)) < 0)
        return false;
    int64_t began_at = now_ms();
    bool has_unread = false;
    for (int i = 0; i < count; i++) {
        void *socket = items[1 + 2 * i].socket;
        /* First what it said, then that it is gone: the last words count. A handler may have closed it by now. */
        if (polled[i]->state != CLOSED && polled[i]->socket == socket)
            has_unread |= receive(polled[i], RECEIVE_TURN, now_ms() + TURN_MS);
        if (polled[i]->state != CLOSED && polled[i]->socket == socket && items[2 + 2 * i].revents)
            watch(polled[i]);
        /* After the reading, because WELCOME may have waited for a program that was busy. */
        if (polled[i]->state == GREETING && now_ms() >= polled[i]->greeting_until) {
            polled[i]->is_silent = true;
            lose(polled[i], "did not answer HELLO");
        }
        if (polled[i]->allowance_count > 0 && now_ms() >= polled[i]->allowances_void_at)
            lift_limits(polled[i]);
    }
    note_reading(client, began_at, has_unread);
    settle(client);
    return items[0].revents != 0; /* the end of a pipe is readable too */
}

/* A handler that has run for `patience_ms` may wait for one of its own messages, so these re-enter it then. */
bool poll_inside(fdn *client, int fd, long timeout_ms, int64_t patience_ms)
{
    see_to_fork(client);
    int64_t outer_until = client->keeps_order_until;
    client->keeps_order_until = client->running && patience_ms > 0 ? client->running->began_at + patience_ms : 0;
    if (client->poll_depth > 0)
        EACH_CONNECTION (each, client)
            set_batch_aside(each);
    if (client->running && client->has_kept && (timeout_ms < 0 || timeout_ms > SLICE_MS))
        timeout_ms = SLICE_MS; /* time alone makes a kept message due */
    client->poll_depth++;
    bool is_readable = poll_once(client, fd, timeout_ms);
    client->poll_depth--;
    client->keeps_order_until = outer_until;
    client->polled_at = now_ms();
    return is_readable;
}

/* Returns the greatest patience of the open calls that the program has begun after `last_id`, or 0. */
static int64_t patience_after(const fdn *client, uint64_t last_id)
{
    int64_t patience_ms = 0;
    for (const call_state *call = client->calls; call; call = call->next)
        if (!call->call.served && !call->over && call->call.id > last_id && call->patience_ms > patience_ms)
            patience_ms = call->patience_ms;
    return patience_ms;
}

bool fdn_poll(fdn *client, int fd, long timeout_ms)
{
    see_to_fork(client);
    /* A child that only waits for its own calls must not take its parent's messages. */
    if (client->parent_id && !client->running && (patience_after(client, 0) == 0 || getppid() != client->parent_id))
        adopt_registrations(client);
    return poll_inside(client, fd, timeout_ms, client->running ? patience_after(client, client->running->last_id) : 0);
}

fdn_taken fdn_wait(fdn_call *call, mp_span *value)
{
    fdn_taken taken;
    while ((taken = fdn_take(call, value)) == FDN_NOTHING)
        poll_inside(call->client, -1, SLICE_MS, call->state->patience_ms);
    return taken;
}
