/* Subscriptions, services, workers and consumers: sections 4.5, 4.7, 6.4 and 9.3 of docs/spec/0001-wire.md.
 *
 * A registration lasts until the program or a node ends it. Its SUBSCRIBE is sent after each WELCOME, and has no
 * deadline, so no outage is too long. The call that the program gets only observes the first answer.
 *
 * A registration has a leg at each session. During a move, a leg keeps its messages until the older legs have ended.
 * A leg also keeps its casts and events while their handler waits for a call. */
#include "inside.h"

#include <stdlib.h>
#include <string.h>

#define RESUBSCRIBE_MS 1000
#define NESTING_MAX 256 /* handlers on the stack, of which each takes about 9 KiB */
#define CYCLE_MS 1000   /* a handler that waits for this time may wait for a call to its own service */
#define CONSUMER_PREFIX "fdn.durable."
#define STOPPED "its subscription or service has stopped"

static leg *leg_at(fdn *client, registration *made, const session *at)
{
    return &made->legs[at - client->sessions];
}

static bool is_open(const leg *of)
{
    return of->state == SUBSCRIBED || of->state == CONFIRMED || of->state == DRAINING;
}

/* Returns whether a leg at an older session has messages still to come. */
static bool is_behind(fdn *client, registration *made, const session *at)
{
    for (uint64_t number = client->oldest; session_at(client, number) != at; number++) {
        const leg *older = leg_at(client, made, session_at(client, number));
        if (is_open(older) || older->kept.first)
            return true;
    }
    return false;
}

/* Returns the innermost running handler of a registration, or NULL. */
static const handler_run *run_of(const fdn *client, const registration *made)
{
    const handler_run *run = client->running;
    while (run && run->registration_id != made->id)
        run = run->outer;
    return run;
}

void note_begun(connection *from, registration *made, const envelope *heard)
{
    uint64_t sequence = sequence_of(heard);
    if (sequence > 0)
        leg_at(from->client, made, from->session)->unreported = sequence;
}

/* Reports the begun events of a group as handled. Each node gives the later events back when its leg ends. */
static void report_handled(fdn *client, registration *made)
{
    for (uint64_t number = client->oldest; number <= client->newest; number++) {
        session *at = session_at(client, number);
        leg *reported = leg_at(client, made, at);
        mp_writer body = {0};
        if (reported->unreported == 0)
            continue;
        mp_uint(&body, reported->unreported);
        envelope sent = {.kind = HANDLED, .id = made->id, .body = mp_written(&body)};
        enqueue(&at->connections[made->channel], sent, NULL, NEVER);
        reported->unreported = 0;
        mp_free(&body);
    }
}

/* Flags the first event that follows the kept messages of a leg. */
static void keep_gap(fdn *client, registration *made, leg *after)
{
    if (made->service || !made->was_accepted)
        return;
    push(&after->kept, copy_of((envelope){.kind = CORE, .to = text_span(GAP), .id = made->id}));
    client->has_kept = true;
}

/* Forgets a leg whose session has ended. Its node takes no answer to the kept messages. */
static void end_leg(fdn *client, registration *made, leg *ended)
{
    for (outgoing *entry = ended->kept.first; entry; entry = entry->next) {
        entry->dropped = !is_post(entry) && !equals(entry->envelope.to, text_span(GAP));
        entry->is_stale = true;
    }
    if (is_open(ended))
        keep_gap(client, made, ended);
    ended->state = ABSENT;
    ended->unreported = 0;
}

static void drain_leg(fdn *client, registration *made, session *at)
{
    connection *through = &at->connections[made->channel];
    leg *drained = leg_at(client, made, at);
    if (drained->state != SUBSCRIBED && drained->state != CONFIRMED)
        return;
    drained->state = DRAINING;
    enqueue(through, (envelope){.kind = UNSUBSCRIBE, .to = text_span("drain"), .id = made->id}, NULL, NEVER);
}

static void drain_legs_before(fdn *client, registration *made, const session *later)
{
    for (uint64_t number = client->oldest; session_at(client, number) != later; number++)
        drain_leg(client, made, session_at(client, number));
}

/* Returns the options with further keys whose value is true. The result lives in the writer. */
static mp_span with_flags(mp_span options, const char *const *flags, size_t count, mp_writer *writer)
{
    mp_reader reader = mp_read(options);
    mp_head map = {0};
    if (count == 0)
        return options;
    mp_next(&reader, &map);
    mp_map(writer, map.count + count);
    if (map.count > 0)
        mp_raw(writer, (mp_span){reader.at, (size_t)(reader.end - reader.at)});
    for (size_t i = 0; i < count; i++) {
        mp_str(writer, flags[i]);
        mp_bool(writer, true);
    }
    return mp_written(writer);
}

static void subscribe(fdn *client, registration *made)
{
    mp_writer body = {0};
    const char *flags[2];
    size_t count = 0;
    envelope sent = {.kind = SUBSCRIBE, .to = text_span(made->to), .id = made->id};
    /* With these flags, a node takes the registration beyond its limits. It refuses a worker's unknown options. */
    if (made->service ? made->was_accepted && !is_systems(sent.to) : is_behind(client, made, current(client)))
        flags[count++] = "moved";
    if (!made->service && made->was_accepted)
        flags[count++] = "resumed";
    sent.body = with_flags(made->body, flags, count, &body);
    /* A stream keeps a consumer's events, and two members of its group would take them out of order. */
    if (strncmp(made->to, CONSUMER_PREFIX, strlen(CONSUMER_PREFIX)) == 0)
        drain_legs_before(client, made, current(client));
    made->due_at = NEVER;
    leg_at(client, made, current(client))->state = SUBSCRIBED;
    enqueue(&current(client)->connections[made->channel], sent, NULL, NEVER);
    mp_free(&body);
}

static bool has_unanswered_calls(const fdn *client, const registration *made)
{
    for (const call_state *call = client->calls; call && made->service; call = call->next)
        if (call->call.served && is_under_way(call) && equals(call->call.to, text_span(made->to)))
            return true;
    return false;
}

/* Drains each leg, and withdraws the registration when its last message is handled. */
static void drain_registration(fdn *client, registration *made)
{
    drain_legs_before(client, made, session_at(client, client->newest + 1));
    made->due_at = NEVER;
    if (!is_behind(client, made, session_at(client, client->newest + 1)) && !has_unanswered_calls(client, made))
        fdn_withdraw(client, made->id);
}

void send_registrations(fdn *client)
{
    for (registration *made = client->registrations, *next; made; made = next) {
        next = made->next;
        if (!made->service && run_of(client, made) == NULL)
            report_handled(client, made);
        if (client->is_draining)
            drain_registration(client, made);
        else if (current(client)->up && !made->is_inherited && made->due_at <= now_ms())
            subscribe(client, made);
    }
}

void repeat_registrations(fdn *client)
{
    for (registration *made = client->registrations; made; made = made->next)
        made->due_at = 0;
}

static fdn_call *add_registration(fdn *client, registration fresh)
{
    see_to_fork(client);
    registration *made = mp_room(sizeof *made);
    *made = fresh;
    made->id = ++client->last_id;
    made->next = client->registrations;
    client->registrations = made;
    if (current(client)->up)
        subscribe(client, made);
    call_state *call = new_call(&current(client)->connections[made->channel], false, made->id, text_span(made->to));
    for (int i = 0; i < 2; i++)
        call->window[i] = call->granted[i] = UNLIMITED;
    call->deadline_at = now_ms() + 2 * CALL_MS;
    call->patience_ms = CALL_MS;
    return &call->call;
}

fdn_call *fdn_subscribe(fdn *client, const char *pattern, mp_span options)
{
    char *to = text_copy(pattern, strlen(pattern));
    registration fresh = {.channel = EVENTS, .to = to, .body = mp_copy(options)};
    fresh.is_in_group = mp_peek(mp_find(options, "queue")).octets.size > 0;
    return add_registration(client, fresh);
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

registration *find_receiver(fdn *client, const envelope *heard)
{
    if (heard->kind != CALL && heard->kind != CAST)
        return find_registration(client, heard->id);
    registration *made = client->registrations;
    while (made && !(made->service && equals(text_span(made->to), heard->to)))
        made = made->next;
    return made;
}

bool is_second_copy(registration *made, const envelope *heard)
{
    return heard->kind == EVENT && is_duplicate(&made->stamps, heard, made->is_in_group);
}

void drop_unreceived(connection *from, const envelope *heard)
{
    from->progress_at = now_ms();
    if (sequence_of(heard) == 0) /* otherwise the node gives the event back */
        count_drop(from->client, heard, STOPPED);
}

void fdn_withdraw(fdn *client, uint64_t id)
{
    registration **at = &client->registrations;
    while (*at && (*at)->id != id)
        at = &(*at)->next;
    registration *gone = *at;
    if (gone == NULL)
        return;
    report_handled(client, gone);
    for (uint64_t number = client->oldest; number <= client->newest; number++) {
        connection *through = &session_at(client, number)->connections[gone->channel];
        leg *ended = leg_at(client, gone, through->session);
        if (ended->state != ABSENT)
            enqueue(through, (envelope){.kind = UNSUBSCRIBE, .id = id}, NULL, NEVER);
        for (outgoing *entry = ended->kept.first; entry; entry = entry->next)
            entry->dropped = is_second_copy(gone, &entry->envelope);
        discard(client, &ended->kept, STOPPED);
    }
    *at = gone->next;
    forget_stamps(&gone->stamps);
    release(&gone->body);
    free(gone->to);
    free(gone);
}

void on_registration_reply(connection *from, registration *made)
{
    fdn *client = from->client;
    leg *confirmed = leg_at(client, made, from->session);
    made->was_accepted = true;
    if (confirmed->state == SUBSCRIBED)
        confirmed->state = CONFIRMED;
    drain_legs_before(client, made, from->session);
}

void on_registration_end(connection *from, registration *made)
{
    leg *ended = leg_at(from->client, made, from->session);
    from->session->has_gap |= ended->state != DRAINING && !made->service;
    if (ended->state != DRAINING)
        keep_gap(from->client, made, ended);
    ended->state = ENDED;
}

void on_registration_error(connection *from, registration *made, mp_span failure, bool is_awaited)
{
    fdn *client = from->client;
    uint64_t id = made->id;
    leg *refused = leg_at(client, made, from->session);
    /* A node may lack a quorum for a while, or still hold this client's earlier registration. */
    bool may_pass = made->was_accepted && refused->state == SUBSCRIBED && !mp_is(mp_find(failure, "code"), "denied");
    if (refused->state == CONFIRMED || refused->state == DRAINING)
        keep_gap(client, made, refused);
    refused->state = ABSENT;
    if (from->session != current(client) && !is_awaited)
        return;
    if (!is_awaited)
        report(client, made->to, message_of(failure));
    if (may_pass) {
        made->due_at = now_ms() + RESUBSCRIBE_MS;
        return;
    }
    fdn_withdraw(client, id);
    if (!is_awaited)
        client->handlers.withdrawn(client->user, id, failure);
}

/* The parent handles the kept messages. The child may wait for the first answer to an unconfirmed registration. */
void inherit_registrations(fdn *client)
{
    for (registration *made = client->registrations; made; made = made->next) {
        made->is_inherited = made->was_accepted;
        for (leg *each = made->legs; each < made->legs + SESSIONS_MAX; each++)
            while (each->kept.first)
                forget(shift(&each->kept));
    }
}

void adopt_registrations(fdn *client)
{
    client->parent_id = 0;
    for (registration *made = client->registrations; made; made = made->next)
        made->is_inherited = false;
}

bool has_registrations(const connection *at)
{
    for (registration *made = at->client->registrations; made; made = made->next) {
        const leg *there = leg_at(at->client, made, at->session);
        if (made->channel == at->channel && (is_open(there) || there->kept.first || there->unreported > 0))
            return true;
    }
    return false;
}

void end_registrations(fdn *client, session *at)
{
    for (registration *made = client->registrations; made; made = made->next) {
        end_leg(client, made, leg_at(client, made, at));
        /* The former nodes need not wait for a confirmation that will not come. The client may have to return to one. */
        if (at == current(client))
            drain_legs_before(client, made, at);
    }
}

/* An at-least-once cast arrives as a CALL. A mark behind at-least-once events reports them, so it waits as they do. */
static int64_t kind_for_order(const envelope *heard)
{
    if ((heard->kind != CALL && heard->kind != CORE) || !is_at_least_once(heard))
        return heard->kind;
    return heard->kind == CALL ? CAST : EVENT;
}

/* A call re-enters its handler, because that handler may wait for it. The frames of a request stream cannot be kept. */
static bool waits_for_handler(const fdn *client, const registration *made, int64_t kind)
{
    if (kind == CORE || kind == END || made->takes_stream || run_of(client, made) == NULL)
        return false;
    return client->running->depth >= NESTING_MAX || (kind != CALL && now_ms() < client->keeps_order_until);
}

/* Reports once that a cast or event re-enters a handler which waits for a call. */
static void report_reentry(fdn *client, const registration *made, const envelope *heard)
{
    if (client->has_reported_reentry || client->keeps_order_until == 0)
        return;
    if ((kind_for_order(heard) != CAST && heard->kind != EVENT) || made->takes_stream || run_of(client, made) == NULL)
        return;
    client->has_reported_reentry = true;
    report(client, made->to, text_span("a handler has waited for half of its call's timeout, so later messages re-enter it"));
}

/* Removes the first call from a queue. Returns NULL if the queue has none. */
static outgoing *take_call(queue *from)
{
    outgoing *call = NULL;
    for (size_t left = from->size; left > 0; left--) {
        outgoing *entry = shift(from);
        if (call == NULL && kind_for_order(&entry->envelope) == CALL)
            call = entry;
        else
            push(from, entry);
    }
    return call;
}

/* Removes the kept message whose handler may run. Returns NULL if there is none. */
static outgoing *take_due(fdn *client, registration *made, queue *kept)
{
    if (!waits_for_handler(client, made, kind_for_order(&kept->first->envelope))) {
        report_reentry(client, made, &kept->first->envelope);
        made->has_cycle &= kept->size > 1;
        return shift(kept);
    }
    bool may_be_cycle = made->has_cycle || (made->service && now_ms() >= run_of(client, made)->began_at + CYCLE_MS);
    outgoing *call = may_be_cycle && !waits_for_handler(client, made, CALL) ? take_call(kept) : NULL;
    made->has_cycle |= call != NULL; /* so a backlog of casts costs one wait, not one for each cast */
    return call;
}

bool keep(connection *from, registration *made, const envelope *heard)
{
    fdn *client = from->client;
    leg *later = leg_at(client, made, from->session);
    bool is_first = !later->kept.first && !is_behind(client, made, from->session);
    if (is_first && !waits_for_handler(client, made, kind_for_order(heard))) {
        report_reentry(client, made, heard);
        return false;
    }
    push(&later->kept, copy_of(*heard)); /* the node's window bounds this queue */
    client->has_kept = true;
    return true;
}

void keep_behind_call(connection *from, const envelope *heard)
{
    for (registration *made = from->client->registrations; made; made = made->next) {
        queue *kept = &leg_at(from->client, made, from->session)->kept;
        for (outgoing *entry = kept->first; entry; entry = entry->next) {
            if (entry->envelope.kind != CALL || entry->envelope.id != heard->id)
                continue;
            if (heard->kind == CANCEL)
                entry->dropped = true;
            else
                push(kept, copy_of(*heard));
            return;
        }
    }
}

/* Delivers one kept message whose turn has come. Returns false if there is none. */
static bool deliver_next(fdn *client)
{
    client->has_kept = false;
    for (registration *made = client->registrations; made; made = made->next)
        for (uint64_t number = client->oldest; number <= client->newest; number++) {
            session *at = session_at(client, number);
            queue *kept = &leg_at(client, made, at)->kept;
            client->has_kept |= kept->first != NULL;
            if (kept->first == NULL || is_behind(client, made, at))
                continue;
            outgoing *entry = take_due(client, made, kept);
            if (entry == NULL)
                continue;
            client->kept_delivered++;
            if (!entry->is_stale)
                note_begun(&at->connections[made->channel], made, &entry->envelope);
            if (!entry->dropped)
                deliver(&at->connections[made->channel], made, &entry->envelope);
            forget(entry);
            return true;
        }
    return false;
}

void deliver_kept(fdn *client)
{
    int64_t until = now_ms() + TURN_MS;
    client->has_due_kept = false;
    while (!client->has_due_kept && client->has_kept && deliver_next(client)) {
        EACH_CONNECTION (each, client)
            pump(each);
        client->has_due_kept = now_ms() >= until;
    }
}
