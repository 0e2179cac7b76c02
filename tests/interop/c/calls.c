/* Calls in both directions, and their streams: sections 4.3 and 4.6 of docs/spec/0001-wire.md. */
#include "inside.h"

#include <stdlib.h>
#include <string.h>

#define EXPIRED_BYTES_MAX ((size_t)64 << 20) /* bounds a program that never answers */
#define YEAR_MS (INT64_C(365) * 86400000) /* the deadline that the node gets for a stream without one */

static void disown_at(connection *through, call_state *call, bool drop)
{
    queue *lines[] = {&through->exempt, &through->waiting, &through->held};
    for (size_t i = 0; i < sizeof lines / sizeof *lines; i++)
        for (outgoing *entry = lines[i]->first; entry; entry = entry->next)
            if (entry->call == &call->call) {
                entry->call = NULL;
                entry->dropped = drop;
            }
}

/* What still waits to be sent for this call: dropped, or sent without it. A moved call may have items at a former node. */
static void disown(call_state *call, bool drop)
{
    fdn *client = call->call.client;
    for (uint64_t number = client->oldest; number <= client->newest; number++)
        disown_at(&session_at(client, number)->connections[call->through->channel], call, drop);
}

static void send_for(call_state *call, int64_t kind, const char *to, mp_span body)
{
    connection *through = call->through;
    fdn_call *owner = kind == ITEM || ((kind == END || kind == CREDIT) && !call->call.served) ? &call->call : NULL;
    enqueue(through, (envelope){.kind = kind, .to = text_span(to), .id = call->call.id, .body = body}, owner, NEVER);
}

call_state *new_call(connection *through, bool served, uint64_t id, mp_span to)
{
    fdn *client = through->client;
    call_state *call = mp_room(sizeof *call);
    call->call = (fdn_call){.client = client, .id = id, .served = served, .to = mp_copy(to), .state = call};
    call->through = through;
    call->deadline_at = NEVER;
    call->last = &call->first;
    call->next = client->calls;
    client->calls = call;
    return call;
}

/* Each node has its own ids for served calls. The ids of this client's calls are unique across its sessions. */
call_state *find_call(const connection *through, bool served, uint64_t id)
{
    for (call_state *call = through->client->calls; call; call = call->next) {
        bool is_there = served ? call->through == through : call->through->channel == through->channel;
        if (is_there && call->call.served == served && call->call.id == id && !call->over && !call->dead)
            return call;
    }
    return NULL;
}

bool is_under_way(const call_state *call)
{
    return !call->over && !call->dead && (call->call.served ? call->call.wants_answer : call->is_sent);
}

static void free_call(call_state *call)
{
    while (call->first) {
        item *next = call->first->next;
        release(&call->first->value);
        free(call->first);
        call->first = next;
    }
    release(&call->failure);
    release(&call->taken);
    release(&call->call.to);
    release(&call->call.body);
    release(&call->call.headers);
    release(&call->call.origin);
    free(call);
}

static size_t bytes_of_call(const call_state *call)
{
    return sizeof *call + call->call.body.size + call->call.headers.size + call->received[1] - call->read[1];
}

static void add_expired(fdn *client, call_state *call)
{
    call->next = NULL;
    *(client->expired ? &client->last_expired->next : &client->expired) = call;
    client->last_expired = call;
    call->expired_bytes = bytes_of_call(call);
    client->expired_bytes += call->expired_bytes;
}

static void sweep_expired(fdn *client)
{
    call_state *call;
    while ((call = client->expired) &&
           (!call->is_held || client->is_closing || client->expired_bytes > EXPIRED_BYTES_MAX)) {
        client->expired = call->next;
        client->expired_bytes -= call->expired_bytes;
        free_call(call);
    }
}

void sweep(fdn *client)
{
    for (call_state **at = &client->calls; *at;) {
        call_state *call = *at;
        if (!call->dead) {
            at = &call->next;
            continue;
        }
        *at = call->next;
        disown(call, false);
        if (call->is_held)
            add_expired(client, call);
        else
            free_call(call);
    }
    sweep_expired(client);
}

static void arrived(call_state *call)
{
    if (!call->is_internal && !call->dead)
        call->call.client->handlers.arrived(&call->call);
}

/* The last that comes in for this call; `failure` is the body of an ERROR, or empty. */
void finish(call_state *call, mp_span failure)
{
    if (call->ended)
        return;
    call->ended = true;
    call->failure = mp_copy(failure);
    if (!call->call.served) {
        call->over = true;
        disown(call, true);
    }
    arrived(call);
}

void fail_with(call_state *call, const char *code, const char *message, bool retryable)
{
    mp_span body = failure_body(code, text_span(message), NULL, retryable);
    finish(call, body);
    release(&body);
}

/* Stop a call of ours, or one of the node's that will not be answered any more. */
void cancel(call_state *call)
{
    if (call->over)
        return;
    call->over = true;
    disown(call, true);
    if (call->is_sent)
        send_for(call, CANCEL, "", (mp_span){0});
}

/* A served call has its answer, or nobody waits for it. */
void leave(call_state *call, bool tell)
{
    if (call->dead)
        return;
    disown(call, tell);
    call->over = call->dead = true;
    if (call->is_held) /* a later `fdn_wait` must end */
        fail_with(call, "cancelled", "the caller waits no longer", false);
    if (tell)
        call->call.client->handlers.over(&call->call);
}

static void answer_with_failure(call_state *call, const char *code, const char *message, const char *hint)
{
    mp_span body = failure_body(code, text_span(message), hint, false);
    /* ERROR may overtake items, so it is only for a call that has sent none. */
    if (call->call.wants_answer && !call->over)
        send_for(call, call->sent[0] > 0 ? END : ERROR, "", body);
    release(&body);
    leave(call, false);
}

void abort_call(call_state *call, const char *code, const char *message)
{
    if (!call->call.served) {
        cancel(call);
        fail_with(call, code, message, false);
        return;
    }
    call->call.client->handlers.over(&call->call);
    if (!call->dead)
        answer_with_failure(call, code, message, NULL);
}

void renew(call_state *call)
{
    if (call->limits_silence && !call->flaw)
        call->deadline_at = now_ms() + CALL_MS;
}

void late(call_state *call)
{
    const fdn *client = call->call.client;
    if (call->over)
        return;
    if (call->call.served) {
        abort_call(call, "deadline_exceeded", "the deadline of the call has passed");
        return;
    }
    if (call->limits_silence && call->first && !call->flaw) { /* the sender may wait for this program */
        renew(call);
        return;
    }
    mp_span refusal = is_final(client->refusal) ? client->refusal : client->last_refusal;
    cancel(call);
    if (call->flaw)
        fail_with(call, "bad_request", call->flaw, false);
    else if (!call->through->session->up && is_final(refusal))
        finish(call, refusal);
    else
        fail_with(call, "deadline_exceeded", "no answer before the deadline", false);
}

void came(call_state *call, mp_span body, bool counted)
{
    item *fresh = mp_room(sizeof *fresh);
    bool good = within(call->received, call->granted) || !counted;
    fresh->value = mp_copy(body);
    if (body.size == 0) { /* left out: nil */
        static const uint8_t nil = 0xc0;
        fresh->value = mp_copy((mp_span){&nil, 1});
    }
    renew(call);
    call->received[0] += 1;
    call->received[1] += fresh->value.size;
    *call->last = fresh;
    call->last = &fresh->next;
    if (good)
        arrived(call);
    else if (call->call.served)
        abort_call(call, "bad_request", "an item of the request beyond the window");
    else
        abort_call(call, "bad_request", "an item of the reply beyond the window");
}

/* Grant more once half the window has been read. */
static void grant(call_state *call)
{
    bool due = false;
    uint64_t wanted[2];
    for (int i = 0; i < 2; i++) {
        if (call->window[i] == UNLIMITED || call->ended || call->over)
            return;
        wanted[i] = call->read[i] + call->window[i];
        due = due || 2 * (wanted[i] - call->granted[i]) >= call->window[i];
    }
    if (!due)
        return;
    mp_writer body = {0};
    memcpy(call->granted, wanted, sizeof wanted);
    mp_array(&body, 2);
    mp_uint(&body, wanted[0]);
    mp_uint(&body, wanted[1]);
    send_for(call, CREDIT, call->call.served ? "request" : "reply", mp_written(&body));
    mp_free(&body);
}

fdn_taken fdn_take(fdn_call *public_call, mp_span *value)
{
    call_state *call = public_call->state;
    if (call->call.served ? public_call->request_stream : call->windowed)
        grant(call);
    if (call->first) {
        item *taken = call->first;
        call->first = taken->next;
        if (call->first == NULL)
            call->last = &call->first;
        release(&call->taken);
        *value = call->taken = taken->value;
        call->read[0] += 1;
        call->read[1] += taken->value.size;
        free(taken);
        renew(call);
        grant(call);
        return FDN_ITEM;
    }
    *value = call->failure;
    return !call->ended ? FDN_NOTHING : call->failure.size > 0 ? FDN_FAILED : FDN_END;
}

void fdn_done(fdn_call *call)
{
    cancel(call->state);
    call->state->dead = true;
    call->state->is_held = false;
}

static bool limits_silence(const fdn_request *request)
{
    return request->window[0] > 0 && request->timeout_ms == 0;
}

mp_span request_meta(const fdn_request *request, mp_writer *writer)
{
    mp_span headers = request->headers;
    const uint64_t *window = request->window[0] > 0 ? request->window : NULL;
    size_t keys = (size_t)((headers.size > 0) + (window != NULL) + request->request_stream + limits_silence(request));
    if (keys == 0)
        return (mp_span){0};
    mp_map(writer, keys);
    if (headers.size > 0) {
        mp_uint(writer, META_HEADERS);
        mp_raw(writer, headers);
    }
    if (window) {
        mp_uint(writer, META_WINDOW);
        mp_array(writer, 2);
        mp_uint(writer, window[0]);
        mp_uint(writer, window[1]);
    }
    if (limits_silence(request)) {
        mp_uint(writer, META_REPLY_MS);
        mp_uint(writer, CALL_MS);
    }
    if (request->request_stream) {
        mp_uint(writer, META_REQUEST_STREAM);
        mp_bool(writer, true);
    }
    return mp_written(writer);
}

fdn_call *begin_call(connection *through, const fdn_request *request)
{
    uint64_t timeout_ms = request->timeout_ms ? request->timeout_ms : CALL_MS;
    call_state *call = new_call(through, false, ++through->client->last_id, text_span(request->to));
    mp_writer writer = {0};
    bool windowed = request->window[0] > 0;
    mp_span meta = request_meta(request, &writer);
    for (int i = 0; i < 2; i++)
        call->window[i] = call->granted[i] = windowed ? request->window[i] : UNLIMITED;
    call->windowed = windowed;
    call->limits_silence = limits_silence(request);
    call->sends = request->request_stream; /* nothing is allowed before CREDIT */
    call->deadline_at = now_ms() + (int64_t)timeout_ms;
    call->patience_ms = (int64_t)(timeout_ms / 2);
    envelope sent = {.kind = CALL, .to = call->call.to, .id = call->call.id, .meta = meta, .body = request->body};
    enqueue(through, sent, &call->call, call->limits_silence ? now_ms() + YEAR_MS : call->deadline_at);
    mp_free(&writer);
    return &call->call;
}

fdn_call *fdn_begin(fdn *client, const fdn_request *request)
{
    see_to_fork(client);
    return begin_call(&current(client)->connections[channel_of(request->channel)], request);
}

bool fdn_item(fdn_call *public_call, mp_span body)
{
    call_state *call = public_call->state;
    connection *through = call->through;
    call->blocked = !within(call->sent, call->allowed) || through->waiting.size >= QUEUE_MAX;
    if (call->blocked || call->over)
        return false;
    call->sent[0] += 1;
    call->sent[1] += body.size > 0 ? body.size : 1;
    send_for(call, ITEM, public_call->served ? "" : "request", body);
    return true;
}

void fdn_end(fdn_call *call)
{
    if (!call->state->over)
        send_for(call->state, END, call->served ? "" : "request", (mp_span){0});
    call->state->sends = call->state->is_held = false;
    if (call->served)
        leave(call->state, false);
}

void fdn_fail(fdn_call *call, const char *code, const char *message, const char *hint)
{
    call_state *state = call->state;
    state->is_held = false;
    if (call->served) {
        answer_with_failure(state, code, message, hint);
        return;
    }
    mp_span body = failure_body(code, text_span(message), hint, false);
    if (!state->over)
        send_for(state, END, "request", body);
    state->sends = false;
    release(&body);
}

void fdn_reply(fdn_call *call, mp_span body)
{
    call->state->is_held = false;
    if (call->wants_answer && !call->state->over)
        send_for(call->state, REPLY, "", call->state->is_cast ? (mp_span){0} : body);
    leave(call->state, false);
}
