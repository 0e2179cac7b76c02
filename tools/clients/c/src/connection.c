/* One connection: its handshake, its credit and its send queues. Sections 3, 5 and 6 of docs/spec/0001-wire.md. */
#include "inside.h"

#include <errno.h>
#include <inttypes.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/socket.h>
#include <zmq.h>

#define GREETING_MS 5000
#define PING_MS 1000
#define SILENCE_MS 5000
#define BODY_BYTES_ASSUMED ((uint64_t)16 << 20) /* of a node that states no limit */
#define FRAME_SLACK (128 << 10)                 /* by which a frame may exceed that limit */
#define UNREAD_FRAMES_MAX 1000                  /* libzmq's default */
#define LAST_FRAMES_MAX (1 << 20)               /* that are read after the end of a connection */
#define LINGER_MS 1000                          /* for BYE */

static const char *const FEATURES[] = {
    "attachments", "begun", "delivery_reports", "dtypes", "flows", "handled", "handover", "marks",
};

void forget(outgoing *entry)
{
    release(&entry->envelope.to);
    release(&entry->envelope.meta);
    release(&entry->envelope.body);
    free(entry);
}

static size_t bytes_of(const outgoing *entry)
{
    return sizeof *entry + entry->envelope.to.size + entry->envelope.meta.size + entry->envelope.body.size;
}

bool is_post(const outgoing *entry)
{
    return entry->envelope.kind == CAST || entry->envelope.kind == EVENT;
}

void push(queue *behind, outgoing *entry)
{
    entry->next = NULL;
    if (behind->first == NULL)
        behind->last = &behind->first;
    *behind->last = entry;
    behind->last = &entry->next;
    behind->size++;
    behind->bytes += bytes_of(entry);
}

outgoing *shift(queue *from)
{
    outgoing *entry = from->first;
    from->first = entry->next;
    from->size--;
    from->bytes -= bytes_of(entry);
    if (from->first == NULL)
        from->last = &from->first;
    return entry;
}

void prepend(queue *to, queue *from)
{
    if (from->first == NULL)
        return;
    *from->last = to->first;
    to->last = to->first ? to->last : from->last;
    to->first = from->first;
    to->size += from->size;
    to->bytes += from->bytes;
    *from = (queue){0};
}

void discard(fdn *client, queue *line, const char *reason)
{
    while (line->first) {
        if (is_post(line->first) && !line->first->dropped && !sequence_of(&line->first->envelope))
            count_drop(client, &line->first->envelope, reason);
        forget(shift(line));
    }
}

outgoing *copy_of(envelope original)
{
    outgoing *entry = mp_room(sizeof *entry);
    entry->envelope = original;
    entry->envelope.to = mp_copy(original.to);
    entry->envelope.meta = mp_copy(original.meta);
    entry->envelope.body = mp_copy(original.body);
    return entry;
}

static bool has_waiting_items(const connection *of)
{
    for (const outgoing *entry = of->waiting.first; entry; entry = entry->next)
        if (entry->envelope.kind == ITEM || entry->envelope.kind == END)
            return true;
    return false;
}

void enqueue(connection *to, envelope sent, fdn_call *call, int64_t deadline_at)
{
    outgoing *entry = copy_of(sent);
    /* A plain UNSUBSCRIBE fails the calls whose items it overtakes. */
    bool must_follow = sent.kind == UNSUBSCRIBE && sent.to.size == 0 && has_waiting_items(to);
    entry->call = call;
    entry->deadline_at = deadline_at;
    push(needs_credit(sent.kind) || must_follow ? &to->waiting : &to->exempt, entry);
}

static bool is_ping(const outgoing *entry)
{
    return entry->envelope.kind == CALL && equals(entry->envelope.to, text_span(PING));
}

/* Returns whether an envelope is no post, and no answer of the node tells that it has arrived. */
static bool needs_confirmation(const envelope *sent)
{
    return sent->kind == REPLY || sent->kind == ERROR || sent->kind == ITEM || sent->kind == END ||
           sent->kind == UNSUBSCRIBE || sent->kind == HANDLED;
}

/* Hand one envelope to ZeroMQ; false when it does not take it now. */
bool transmit(connection *to, const outgoing *entry)
{
    envelope sent = entry->envelope;
    mp_writer frame = {0}, meta = {0};
    mp_span beside = {0};
    if (to->channel != COORDINATION)
        lay_beside(&sent, &beside, &meta);
    int64_t now = now_ms();
    if (entry->deadline_at != NEVER)
        sent.deadline_ms = entry->deadline_at > now ? (uint64_t)(entry->deadline_at - now) : 1;
    batch_write(&frame, 1);
    envelope_write(&frame, &sent);
    bool taken = zmq_send(to->socket, frame.at, frame.size, ZMQ_DONTWAIT | (beside.size > 0 ? ZMQ_SNDMORE : 0)) >= 0;
    if (taken && beside.size > 0)
        zmq_send(to->socket, beside.at, beside.size, 0); /* ZeroMQ takes a message whole */
    if (taken && needs_credit(sent.kind)) {
        to->sent[0] += 1;
        to->sent[1] += frame.size + beside.size;
        to->transmitted += is_post(entry);
        if (!is_ping(entry)) {
            to->progress_at = now;
            spend_allowance(to, entry);
        }
        if (sent.kind == CALL && entry->call)
            entry->call->state->is_sent = true;
    }
    if (taken && entry->call)
        renew(entry->call->state);
    to->has_unconfirmed_answers |= taken && needs_confirmation(&sent);
    mp_free(&frame);
    mp_free(&meta);
    return taken;
}

static bool has_ended(const connection *open)
{
    int events = 0;
    size_t size = sizeof events;
    return open->state == OPEN && zmq_getsockopt(open->monitor, ZMQ_EVENTS, &events, &size) == 0 && events & ZMQ_POLLIN;
}

/* Makes the close reset the TCP connection. Otherwise the kernel would deliver its bytes when a cut heals. */
void discard_unsent(connection *lost)
{
    struct linger reset = {.l_onoff = 1, .l_linger = 0};
    if (lost->state == OPEN && lost->descriptor >= 0 && !has_ended(lost))
        setsockopt(lost->descriptor, SOL_SOCKET, SO_LINGER, &reset, sizeof reset);
}

/* Turns an answer that the node would drop into an ERROR. Drops any other such envelope, and tells its sender. */
static void refuse_if_flawed(connection *to, outgoing *entry)
{
    envelope *sent = &entry->envelope;
    const char *flaw = flaw_of(sent, to->body_bytes_max);
    if (flaw == NULL)
        return;
    if (sent->kind == REPLY || (sent->kind == ITEM && sent->to.size == 0)) {
        release(&sent->body);
        sent->kind = ERROR;
        sent->body = failure_body("bad_request", text_span(flaw), NULL, false);
        return;
    }
    entry->dropped = true;
    if (is_post(entry)) {
        count_drop(to->client, sent, flaw);
        to->client->has_losses = true;
        to->transmitted++;
    } else if (entry->call) {
        entry->call->state->flaw = flaw;
        entry->call->state->deadline_at = now_ms();
    } else {
        report(to->client, "a request cannot be sent", text_span(flaw));
    }
}

static bool is_void(const outgoing *entry)
{
    return entry->dropped || entry->deadline_at <= now_ms() || (entry->call && entry->call->state->flaw);
}

/* Returns the queue whose first envelope is next, and holds those that lack an allowance. */
static queue *next_queue(connection *to)
{
    if (to->exempt.first)
        return &to->exempt;
    if (to->held.first && !to->is_held_mixed && !must_be_held(to, to->held.first))
        return &to->held;
    while (to->waiting.first && must_be_held(to, to->waiting.first) && !is_void(to->waiting.first))
        hold(to, shift(&to->waiting));
    return &to->waiting;
}

static void write_former(mp_writer *body, const lost_connection *former)
{
    mp_array(body, 2);
    mp_raw(body, former->node);
    mp_uint(body, former->epoch);
}

/* Names the lost connection before the first message that could overtake its messages: section 6.2. */
static void name_former(connection *to)
{
    mp_writer body = {0};
    write_former(&body, &to->client->lost[to->channel]);
    envelope notice = {.kind = CORE, .to = text_span("fdn.moved"), .body = mp_written(&body)};
    if (transmit(to, &(outgoing){.deadline_at = NEVER, .envelope = notice}))
        to->naming = NAMING;
    mp_free(&body);
}

static void on_former_named(connection *from, mp_span dropped)
{
    char what[80];
    from->naming = NAMED;
    release(&from->client->lost[from->channel].node);
    if (mp_number(dropped, 0) == 0)
        return;
    snprintf(what, sizeof what, "the former node has discarded %" PRIu64 " casts or events", mp_number(dropped, 0));
    report(from->client, what, text_span("newer messages would overtake them"));
    from->client->has_losses = true;
}

/* Returns whether the envelopes that need credit may leave now. */
bool may_send_waiting(const connection *to)
{
    bool is_paused = to->channel != COORDINATION && to->session->paused_until > 0;
    return within(to->sent, to->granted) && to->naming != NAMING && !is_paused;
}

static void send_queues(connection *to)
{
    while (to->state != CLOSED) {
        queue *from = next_queue(to);
        if (from->first == NULL)
            return;
        /* Before WELCOME nothing goes out but HELLO, which is always the first. */
        if (to->state == GREETING && from->first->envelope.kind != HELLO)
            return;
        if (to->naming == UNNAMED && to->client->lost[to->channel].node.size == 0)
            to->naming = NAMED;
        if (to->naming == UNNAMED && !is_ping(from->first) && (is_post(from->first) || from->first->envelope.kind == CALL))
            name_former(to);
        if (from != &to->exempt && !may_send_waiting(to))
            return;
        if (to->state == OPEN && !from->first->dropped)
            refuse_if_flawed(to, from->first);
        if (!is_void(from->first) && !transmit(to, from->first))
            return;
        forget(shift(from));
    }
}

void pump(connection *to)
{
    /* The node may have gone while the program was busy. Unsent envelopes then go to the next node. */
    bool has_unsent = to->waiting.first || to->held.first;
    if (has_unsent && (has_ended(to) || has_ended(&to->session->connections[COORDINATION])))
        return;
    send_queues(to);
    send_pings(to);
}

/* Coordination is last, because its end fails a worker's open runs. */
void say_bye(session *to, const char *code)
{
    mp_writer body = {0};
    int linger = LINGER_MS;
    mp_map(&body, code ? 2 : 1);
    mp_str(&body, "reason");
    mp_str(&body, "done");
    if (code) {
        mp_str(&body, "code");
        mp_str(&body, code);
    }
    outgoing bye = {.deadline_at = NEVER, .envelope = {.kind = BYE, .body = mp_written(&body)}};
    for (int i = CHANNELS - 1; i >= 0; i--)
        if (to->connections[i].state == OPEN) {
            zmq_setsockopt(to->connections[i].socket, ZMQ_LINGER, &linger, sizeof linger);
            transmit(&to->connections[i], &bye);
        }
    mp_free(&body);
}

static void greet(connection *to)
{
    fdn *client = to->client;
    mp_writer body = {0};
    const lost_connection *former = &client->lost[to->channel];
    bool is_elsewhere = to->channel != COORDINATION && !equals(former->node, mp_find(to->session->identity, "node"));
    to->naming = former->node.size > 0 && is_elsewhere ? UNNAMED : NAMED;
    bool names_former = former->node.size > 0 && to->naming == NAMED;
    mp_map(&body, names_former ? 8 : 7);
    if (names_former) {
        mp_str(&body, "former");
        write_former(&body, former);
    }
    mp_str(&body, "versions");
    mp_array(&body, 2);
    mp_uint(&body, 1);
    mp_uint(&body, 1);
    mp_str(&body, "cluster");
    mp_str(&body, client->cluster);
    mp_str(&body, "identity");
    mp_map(&body, 3);
    mp_str(&body, "node");
    mp_str(&body, client->node);
    mp_str(&body, "name");
    mp_str(&body, client->name);
    mp_str(&body, "tags");
    mp_map(&body, 1);
    mp_str(&body, "language");
    mp_str(&body, "c");
    mp_str(&body, "channel");
    mp_str(&body, CHANNEL_NAMES[to->channel]);
    mp_str(&body, "epoch");
    mp_uint(&body, to->epoch);
    mp_str(&body, "features");
    mp_array(&body, sizeof FEATURES / sizeof *FEATURES);
    for (size_t i = 0; i < sizeof FEATURES / sizeof *FEATURES; i++)
        mp_str(&body, FEATURES[i]);
    mp_str(&body, "role");
    mp_str(&body, "client");
    enqueue(to, (envelope){.kind = HELLO, .body = mp_written(&body)}, NULL, NEVER);
    mp_free(&body);
    /* Ahead of what has been waiting for a connection. */
    queue *line = &to->exempt;
    outgoing **at = &line->first;
    while ((*at)->envelope.kind != HELLO)
        at = &(*at)->next;
    outgoing *hello = *at;
    *at = hello->next;
    hello->next = line->first;
    line->first = hello;
    for (line->last = &line->first; *line->last; line->last = &(*line->last)->next)
        ;
}

void dial(connection *to, const char *endpoint, size_t size)
{
    fdn *client = to->client;
    char monitor[64];
    int never = INT32_MAX, linger = 0, ping = PING_MS, silence = SILENCE_MS, unlimited = 0;
    snprintf(monitor, sizeof monitor, "inproc://monitor-%" PRIu64, ++client->monitors);
    to->endpoint = text_copy(endpoint, size);
    to->state = GREETING;
    to->is_silent = false;
    if (to->channel == COORDINATION)
        to->session->way = client->way;
    to->progress_at = now_ms();
    to->greeting_until = to->progress_at + GREETING_MS;
    to->epoch = ++client->last_epoch;
    to->sent[0] = to->sent[1] = 0;
    to->acknowledged_bytes = 0;
    client->deaf[to->channel] = false;
    to->socket = zmq_socket(client->context, ZMQ_DEALER);
    /* What is queued for this life of the node must never reach the next. */
    zmq_setsockopt(to->socket, ZMQ_RECONNECT_IVL, &never, sizeof never);
    zmq_setsockopt(to->socket, ZMQ_LINGER, &linger, sizeof linger);
    zmq_setsockopt(to->socket, ZMQ_SNDHWM, &unlimited, sizeof unlimited); /* credit bounds this queue */
    zmq_setsockopt(to->socket, ZMQ_TCP_MAXRT, &silence, sizeof silence);  /* or old posts arrive after a cut */
    if (to->channel == COORDINATION) { /* which tells for all of them that the node is silent */
        zmq_setsockopt(to->socket, ZMQ_RCVHWM, &unlimited, sizeof unlimited); /* pings and a full queue end a process */
        zmq_setsockopt(to->socket, ZMQ_HEARTBEAT_IVL, &ping, sizeof ping);
        zmq_setsockopt(to->socket, ZMQ_HEARTBEAT_TIMEOUT, &silence, sizeof silence);
    }
    if (client->node_key_count > 0) {
        const uint8_t *node = client->node_keys + to->session->way % client->node_key_count * KEY_SIZE;
        zmq_setsockopt(to->socket, ZMQ_CURVE_SERVERKEY, node, KEY_SIZE);
        zmq_setsockopt(to->socket, ZMQ_CURVE_PUBLICKEY, client->own_key, KEY_SIZE);
        zmq_setsockopt(to->socket, ZMQ_CURVE_SECRETKEY, client->secret, KEY_SIZE);
    }
    zmq_socket_monitor(to->socket, monitor,
                       ZMQ_EVENT_DISCONNECTED | ZMQ_EVENT_CLOSED | ZMQ_EVENT_HANDSHAKE_FAILED_NO_DETAIL |
                           ZMQ_EVENT_HANDSHAKE_FAILED_PROTOCOL | ZMQ_EVENT_HANDSHAKE_FAILED_AUTH);
    to->monitor = zmq_socket(client->context, ZMQ_PAIR);
    zmq_setsockopt(to->monitor, ZMQ_LINGER, &linger, sizeof linger);
    zmq_connect(to->monitor, monitor);
    greet(to);
    if (zmq_connect(to->socket, to->endpoint) != 0)
        lose(to, zmq_strerror(errno));
}

void shut(connection *gone)
{
    while (gone->exempt.first)
        forget(shift(&gone->exempt));
    discard(gone->client, &gone->unread, "their connection has ended");
    lift_limits(gone);
    mp_free(&gone->blocked);
    mp_free(&gone->held_receivers);
    gone->is_barrier = gone->has_unconfirmed_answers = false;
    gone->awaited_ping = gone->next_epoch = 0;
    gone->posted_before = gone->transmitted;
    for (size_t left = gone->waiting.size; left > 0; left--) {
        outgoing *entry = shift(&gone->waiting);
        if (is_post(entry) || (entry->call && !entry->call->served && !entry->call->state->is_sent))
            push(&gone->waiting, entry);
        else
            forget(entry);
    }
    if (gone->state == CLOSED)
        return;
    gone->state = CLOSED;
    zmq_socket_monitor(gone->socket, NULL, 0);
    zmq_close(gone->monitor);
    zmq_close(gone->socket);
    free(gone->endpoint);
}

static bool has_feature(mp_span welcome, const char *name)
{
    mp_reader reader = mp_read(mp_find(welcome, "features"));
    mp_head head;
    mp_span feature;
    if (!mp_next(&reader, &head))
        return false;
    while (head.count-- > 0 && mp_skip(&reader, &feature))
        if (mp_is(feature, name))
            return true;
    return false;
}

/* The node bounds what it sends. A full queue here would end the connection while a handler runs for long. */
void limit_unread(connection *of)
{
    int frames = of->client->deaf[of->channel] ? UNREAD_FRAMES_MAX : 0;
    if (of->state == OPEN && of->channel != COORDINATION)
        zmq_setsockopt(of->socket, ZMQ_RCVHWM, &frames, sizeof frames);
}

static void on_welcome(connection *from, mp_span body)
{
    static const uint64_t no_limit[2] = {0, 0};
    from->granted[0] = from->granted[1] = 0;
    read_pair(mp_find(body, "credit"), 0, from->granted);
    if (memcmp(from->granted, no_limit, sizeof no_limit) == 0)
        from->granted[0] = from->granted[1] = UNLIMITED;
    from->state = OPEN;
    uint64_t stated = mp_number(mp_find(body, "frame_bytes_max"), 0);
    from->body_bytes_max = (stated ? stated : BODY_BYTES_ASSUMED) + FRAME_SLACK;
    if (from->naming == NAMED)
        release(&from->client->lost[from->channel].node);
    limit_unread(from);
    if (from->channel != COORDINATION)
        return;
    release(&from->session->identity);
    from->session->identity = mp_copy(mp_find(body, "identity"));
    on_connected(from->session);
}

static void note_refusal(fdn *client, const char *code, mp_span reason, bool retryable)
{
    if (is_final(client->refusal))
        return;
    release(&client->refusal);
    client->refusal = failure_body(code, reason, NULL, retryable);
}

static void refuse_old_node(connection *to)
{
    char text[512];
    const char *remedy = "upgrade the node, or use a client of the node's version";
    snprintf(text, sizeof text, "the node at %.256s is too old: this client needs fdn 0.6.0 or later; %s", to->endpoint, remedy);
    note_refusal(to->client, "version_mismatch", text_span(text), false);
    lose(to, "it is too old");
}

static void on_greeting(connection *from, const envelope *heard)
{
    bool is_welcome = heard->kind == WELCOME && mp_number(mp_find(heard->body, "epoch"), 0) == from->epoch;
    if (is_welcome && has_feature(heard->body, "handover"))
        on_welcome(from, heard->body);
    else if (is_welcome)
        refuse_old_node(from);
    else if (heard->kind == REFUSED) {
        mp_span code = mp_peek(mp_find(heard->body, "code")).octets;
        char *text = text_copy(code.size ? (const char *)code.at : "", code.size);
        bool retry = mp_peek(mp_find(heard->body, "retry")).truth;
        note_refusal(from->client, text, mp_peek(mp_find(heard->body, "reason")).octets, retry);
        free(text);
        lose(from, "refused");
    }
}

/* Reads what the node has sent on its other connections, such as receipts and last events, and then leaves it. */
static void on_end_of(connection *ended, const char *why)
{
    uint64_t epoch = ended->epoch;
    for (int i = DATA; i <= EVENTS; i++)
        if (i != ended->channel && ended->epoch == epoch)
            receive(&ended->session->connections[i], LAST_FRAMES_MAX, NEVER);
    if (ended->epoch == epoch)
        lose(ended, why);
}

static void dispatch(connection *from, const envelope *heard)
{
    uint64_t epoch[2], totals[2];
    if (from->state == GREETING)
        on_greeting(from, heard);
    else if (heard->kind == BYE)
        on_end_of(from, "it said goodbye");
    else if (heard->kind == CREDIT && heard->to.size == 0) {
        if (read_pair(heard->body, 0, epoch) && epoch[0] == from->epoch && read_pair(heard->body, 1, totals))
            raise_totals(from->granted, totals);
    } else if (heard->kind == CORE && equals(heard->to, text_span("fdn.moved")))
        on_former_named(from, heard->body);
    else if (!on_ping_answer(from, heard))
        on_envelope(from, heard);
}

/* The envelopes after `until` wait for the next turn. */
static void read_batch(connection *from, open_batch *open, int64_t until)
{
    envelope heard;
    from->reading = open;
    while (from->state != CLOSED && batch_next(&open->rest, &heard)) {
        mp_writer body = {0};
        if (!inline_body(&heard, open->frames + 1, open->count - 1, &body)) {
            mp_free(&body);
            continue;
        }
        if (from->unread.first || (from->state == OPEN && now_ms() >= until))
            push(&from->unread, copy_of(heard));
        else
            dispatch(from, &heard);
        mp_free(&body);
    }
    from->reading = NULL;
}

void set_batch_aside(connection *from)
{
    if (from->reading)
        read_batch(from, from->reading, 0);
}

/* The first frame is the batch, the others what came beside it. Section 8: a malformed batch gets no answer. */
static void on_frames(connection *from, const mp_span *frames, uint32_t count, int64_t until)
{
    open_batch open = {.frames = frames, .count = count};
    if (batch_open(&open.rest, frames[0]) == BATCH_GOOD)
        read_batch(from, &open, until);
}

/* A backlog of slow handlers must not hide a notice on another connection, such as that of a drain. */
bool receive(connection *from, int frames_max, int64_t until)
{
    while (from->unread.first && !from->client->deaf[from->channel]) {
        outgoing *entry = shift(&from->unread);
        dispatch(from, &entry->envelope);
        forget(entry);
        if (now_ms() >= until)
            return from->state != CLOSED;
    }
    for (int i = 0; i < frames_max && from->state != CLOSED && !from->client->deaf[from->channel]; i++) {
        zmq_msg_t parts[1 + ATTACHMENTS_MAX];
        mp_span frames[1 + ATTACHMENTS_MAX];
        uint32_t count = 0;
        bool more = true;
        while (more) {
            zmq_msg_t *part = &parts[count];
            zmq_msg_init(part);
            if (zmq_msg_recv(part, from->socket, ZMQ_DONTWAIT) < 0) {
                zmq_msg_close(part);
                return false; /* ZeroMQ gives a message whole, so this was to be the first of one */
            }
            frames[count] = (mp_span){zmq_msg_data(part), zmq_msg_size(part)};
            more = zmq_msg_more(part);
            if (count < ATTACHMENTS_MAX)
                count++;
            else
                zmq_msg_close(part); /* too many: the rest is passed over, and whatever names it is malformed */
        }
        if (from->state == GREETING)
            from->descriptor = zmq_msg_get(&parts[0], ZMQ_SRCFD);
        on_frames(from, frames, count, until);
        while (count > 0)
            zmq_msg_close(&parts[--count]);
        if (now_ms() >= until)
            break;
    }
    return from->state != CLOSED && !from->client->deaf[from->channel];
}

void watch(connection *watched)
{
    zmq_msg_t message;
    zmq_msg_init(&message);
    if (zmq_msg_recv(&message, watched->monitor, ZMQ_DONTWAIT) >= 0) {
        uint16_t event = 0; /* all that we asked for mean that it is over */
        memcpy(&event, zmq_msg_data(&message), sizeof event);
        watched->descriptor = -1;
        if (event == ZMQ_EVENT_HANDSHAKE_FAILED_AUTH)
            note_refusal(watched->client, "denied", text_span("the node does not admit our key"), false);
        uint64_t epoch = watched->epoch;
        receive(watched, LAST_FRAMES_MAX, NEVER);
        if (watched->epoch == epoch)
            on_end_of(watched, "the connection was closed");
    }
    zmq_msg_close(&message);
}
