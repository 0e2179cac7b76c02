/* The way to the cluster: the next node after a loss, and make before break after a drain. Sections 6.4 and 9.3 of
 * docs/spec/0001-wire.md.
 *
 * A session is the connections to one node. The client's sessions form a ring, from the oldest former node to the
 * current one. New messages go to the current session. The session after it is the candidate for a move. */
#include "inside.h"

#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#define REDIAL_MS_MAX 1000
#define RESTART_MS 30000           /* for which a node that has stopped in good order is expected back, */
#define RESTART_REDIAL_MS_MAX 100  /* and is dialled more often */
#define RECEIVERS_RETURN_MS 500    /* for which messages wait at a restarted node, while its other clients return */
#define LEARNT_ENDPOINTS_MAX 16

session *session_at(fdn *client, uint64_t number)
{
    return &client->sessions[number % SESSIONS_MAX];
}

session *current(fdn *client)
{
    return session_at(client, client->newest);
}

static session *candidate(fdn *client)
{
    return session_at(client, client->newest + 1);
}

connection *connection_after(fdn *client, connection *last)
{
    if (last == NULL)
        return session_at(client, client->oldest)->connections;
    if (last->channel < CHANNELS - 1)
        return last + 1;
    if (last->session == candidate(client))
        return NULL;
    return session_at(client, (uint64_t)(last->session - client->sessions) + 1)->connections;
}

/* --- dialling --------------------------------------------------------------------------------------------------- */

void count_ways(fdn *client)
{
    client->ways = client->endpoint_count * (client->node_key_count ? client->node_key_count : 1);
}

/* A second HELLO would end the session at that node. */
static bool is_connected_to(fdn *client, const char *endpoint)
{
    EACH_CONNECTION (each, client) {
        mp_span advertised = mp_find(mp_find(each->session->identity, "endpoints"), CHANNEL_NAMES[COORDINATION]);
        if (each->channel == COORDINATION && each->state == OPEN &&
            (strcmp(each->endpoint, endpoint) == 0 || mp_is(advertised, endpoint)))
            return true;
    }
    return false;
}

/* Turns to the first way after the loss of a node: the program's other endpoints come before the members. */
static void leave_endpoint(fdn *client, const char *lost)
{
    size_t next = 0, seeds = client->seed_count;
    for (size_t i = 0; i < seeds; i++)
        if (strcmp(client->endpoints[i], lost) == 0)
            next = (i + 1) % (seeds > 1 ? seeds : client->endpoint_count);
    client->way = next * (client->ways / client->endpoint_count);
    client->tried = 0;
}

/* Turns to the next way after a failed dial, and pauses after the last way. No other key wakes a silent endpoint. */
static void try_next_way(fdn *client, const char *why, bool is_silent)
{
    size_t keys = client->ways / client->endpoint_count, step = is_silent ? keys - client->way % keys : 1;
    client->way = (client->way + step) % client->ways;
    if (client->refusal.size == 0)
        client->refusal = failure_body("unreachable", text_span(why), NULL, true);
    if ((client->tried += step) < client->ways)
        return;
    client->tried = 0;
    if (current(client)->up) { /* no candidate has answered, so the client stays */
        client->seeks_candidate = false;
    } else {
        client->awaits_restart |= now_ms() < client->restart_until;
        int64_t pause_max = now_ms() < client->restart_until ? RESTART_REDIAL_MS_MAX : REDIAL_MS_MAX;
        /* Many clients lose a node at the same moment; they do not come back at the same moment. */
        client->redial_at = now_ms() + client->pause / 2 + (int64_t)(chance() % (uint64_t)client->pause) / 2;
        client->pause = client->pause * 2 < pause_max ? client->pause * 2 : pause_max;
        release(&client->last_refusal);
        client->last_refusal = mp_copy(client->refusal);
        if (is_final(client->refusal))
            report(client, "the node refuses this client", message_of(client->refusal));
        (client->handlers.unreachable)(client->user, client->refusal); /* C23 has a macro of this name */
    }
    release(&client->refusal);
}

/* Returns the connection that is to be dialled at `redial_at`, or NULL. */
connection *next_to_dial(fdn *client)
{
    connection *first = &(client->seeks_candidate ? candidate(client) : current(client))->connections[COORDINATION];
    return first->state == CLOSED ? first : NULL;
}

void see_to_connections(fdn *client)
{
    connection *first;
    while ((first = next_to_dial(client)) && now_ms() >= client->redial_at) {
        const char *endpoint = client->endpoints[client->way * client->endpoint_count / client->ways];
        if (is_connected_to(client, endpoint))
            try_next_way(client, "the node drains", true);
        else
            dial(first, endpoint, strlen(endpoint));
    }
    send_registrations(client);
    EACH_CONNECTION (each, client) {
        if (now_ms() >= each->session->paused_until)
            each->session->paused_until = 0;
        if (!each->session->up || each->state != CLOSED)
            continue;
        if (!each->exempt.first && !each->waiting.first && !awaits_moving_calls(each))
            continue;
        mp_span endpoints = mp_find(each->session->identity, "endpoints");
        mp_span endpoint = mp_peek(mp_find(endpoints, CHANNEL_NAMES[each->channel])).octets;
        if (endpoint.size > 0)
            dial(each, (const char *)endpoint.at, endpoint.size);
    }
}

/* --- moving ----------------------------------------------------------------------------------------------------- */

/* Makes the candidate the current session. Queued messages stay with the former one. For open calls, see moves.c. */
void move_on(fdn *client)
{
    session *former = current(client);
    client->newest++;
    client->seeks_candidate = false;
    for (int channel = DATA; channel <= EVENTS; channel++) {
        connection *each = &former->connections[channel];
        each->is_barrier = each->blocks_all = each->state != CLOSED || each->waiting.first;
        each->progress_at = now_ms();
        on_barrier_change(each);
    }
    repeat_registrations(client);
}

uint64_t request_members(connection *to)
{
    envelope request = {.kind = CALL, .to = text_span("fdn.node.members"), .id = ++to->client->last_id};
    enqueue(to, request, NULL, NEVER);
    return request.id;
}

void on_connected(session *reached)
{
    fdn *client = reached->connections[COORDINATION].client;
    reached->up = true;
    reached->paused_until = client->awaits_restart ? now_ms() + RECEIVERS_RETURN_MS : 0;
    client->awaits_restart = false;
    if (reached != current(client))
        move_on(client);
    client->pause = REDIAL_MS_MIN;
    client->tried = 0;
    client->last_report[0] = 0;
    release(&client->refusal);
    release(&client->last_refusal);
    client->learning_call = request_members(&reached->connections[COORDINATION]);
    client->handlers.connected(client->user, reached->identity);
}

bool may_move(fdn *client, const connection *from)
{
    return from->session == current(client) && client->newest - client->oldest < SESSIONS_MAX - 2;
}

void on_draining(connection *from, mp_span body)
{
    fdn *client = from->client;
    if (!may_move(client, from))
        return;
    if (mp_peek(mp_find(body, "stopping")).truth) {
        client->restart_until = now_ms() + RESTART_MS;
        move_on(client);
    } else {
        client->members_call = request_members(from);
    }
}

/* Returns the endpoint's index, or SIZE_MAX if the client cannot keep it. */
static size_t learn_endpoint(fdn *client, mp_span text)
{
    for (size_t i = 0; i < client->endpoint_count; i++)
        if (equals(text_span(client->endpoints[i]), text))
            return i;
    if (text.size == 0 || client->endpoint_count == client->seed_count + LEARNT_ENDPOINTS_MAX)
        return SIZE_MAX;
    client->endpoints[client->endpoint_count] = text_copy((const char *)text.at, text.size);
    return client->endpoint_count++;
}

void use_endpoints(fdn *client, const char *const *endpoints)
{
    while (endpoints[client->seed_count])
        client->seed_count++;
    client->endpoints = mp_room((client->seed_count + LEARNT_ENDPOINTS_MAX) * sizeof *client->endpoints);
    for (size_t i = 0; i < client->seed_count; i++)
        client->endpoints[client->endpoint_count++] = text_copy(endpoints[i], strlen(endpoints[i]));
    count_ways(client);
}

static bool is_successor(mp_span member)
{
    mp_span state = mp_find(member, "state");
    return mp_is(mp_find(member, "status"), "alive") && !mp_is(state, "draining") && !mp_is(state, "wedged");
}

static bool is_at_seed(fdn *client)
{
    for (size_t i = 0; i < client->seed_count; i++)
        if (is_connected_to(client, client->endpoints[i]))
            return true;
    return false;
}

size_t learn_successors(fdn *client, mp_span members)
{
    mp_reader reader = mp_read(members);
    mp_head array = {0};
    mp_span member;
    size_t count = 0, reachable = 0, chosen = 0;
    if (!mp_next(&reader, &array) || array.type != MP_ARRAY)
        return 0;
    while (client->endpoint_count > client->seed_count)
        free(client->endpoints[--client->endpoint_count]);
    while (array.count-- > 0 && mp_skip(&reader, &member)) {
        if (!is_successor(member))
            continue;
        count++;
        if (mp_peek(mp_find(member, "me")).truth && is_at_seed(client))
            continue; /* a second name of that node would cost a second timeout */
        size_t index = learn_endpoint(client, mp_peek(mp_find(mp_find(member, "endpoints"), "coordination")).octets);
        /* Reservoir sampling, so that the clients of one node spread. */
        if (index < client->endpoint_count && mp_peek(mp_find(member, "reachable")).truth && chance() % ++reachable == 0)
            chosen = index;
    }
    count_ways(client);
    client->way = chosen * (client->ways / client->endpoint_count);
    client->tried = 0;
    return count;
}

/* Seeks the next node among the program's endpoints first, and then among the members that stay. */
void on_members(connection *from, mp_span members)
{
    fdn *client = from->client;
    if (!may_move(client, from) || client->seeks_candidate)
        return;
    client->seeks_candidate = learn_successors(client, members) > 0;
    client->way = 0;
}

static bool has_open_calls(fdn *client, const session *at)
{
    for (const call_state *call = client->calls; call; call = call->next)
        if (call->through->session == at && is_under_way(call))
            return true;
    return false;
}

bool is_leaving(session *of)
{
    fdn *client = of->connections[COORDINATION].client;
    if (client->is_closing || of == current(client))
        return client->is_closing;
    bool has_receivers = has_registrations(&of->connections[DATA]) || has_registrations(&of->connections[EVENTS]);
    return !has_receivers && !has_open_calls(client, of) && !may_get_calls(of);
}

/* --- the end of a session --------------------------------------------------------------------------------------- */

/* Puts the unsent messages of a former session ahead of those that wait in the next session. */
static void pass_on_unsent(connection *from, connection *to)
{
    to->posted += from->posted - from->transmitted;
    from->posted = from->transmitted;
    if (from->waiting.first) {
        return_held(to);
        prepend(&to->waiting, &from->waiting);
    }
    for (call_state *call = from->client->calls; call; call = call->next)
        if (call->through == from)
            call->through = to;
}

void end_session(session *ended, const char *why)
{
    fdn *client = ended->connections[COORDINATION].client;
    ended->up = false;
    ended->wedge = (wedge){0};
    for (int i = 0; i < CHANNELS; i++) {
        connection *each = &ended->connections[i];
        shut(each);
        report_unconfirmed(each, why);
        on_barrier_change(each);
    }
    end_registrations(client, ended);
}

/* Ends the calls of a session that has ended. Sent calls fail, and unsent messages wait for the next node. */
static void end_calls(fdn *client, session *ended, bool is_lost, const char *why)
{
    bool is_former = ended != current(client);
    for (call_state *call = client->calls; call; call = call->next)
        call->is_orphan |= call->through->session == ended && (call->is_sent || (call->call.served && is_lost));
    for (int i = 0; i < CHANNELS && is_former; i++)
        pass_on_unsent(&ended->connections[i], &current(client)->connections[i]);
    if (is_lost || !current(client)->up || ended->has_gap)
        client->handlers.lost(client->user, why);
    ended->has_gap = false;
    for (call_state *call = client->calls; call; call = call->next) {
        if (!call->is_orphan || call->over || call->dead)
            continue;
        if (call->call.served)
            leave(call, true);
        else
            fail_with(call, "unreachable", why, false); /* not retryable, because the call may have run */
    }
}

void lose(connection *lost, const char *why)
{
    fdn *client = lost->client;
    session *ended = lost->session;
    char text[256];
    if (lost->state == CLOSED)
        return;
    snprintf(text, sizeof text, "%s: %s", lost->endpoint, why);
    if (!ended->up) {
        shut(lost);
        try_next_way(client, text, lost->is_silent);
        return;
    }
    for (int i = 0; i < CHANNELS; i++) {
        connection *each = &ended->connections[i];
        if (each->transmitted > each->settled)
            discard_unsent(each);
        if (each->state == OPEN && each->transmitted > each->posted_before) {
            release(&client->lost[i].node);
            client->lost[i] = (lost_connection){mp_copy(mp_find(ended->identity, "node")), each->epoch};
        }
    }
    if (ended == current(client)) {
        shut(&candidate(client)->connections[COORDINATION]);
        client->seeks_candidate = false;
        leave_endpoint(client, ended->connections[COORDINATION].endpoint);
        client->redial_at = now_ms();
        repeat_registrations(client);
    }
    end_session(ended, text);
    end_calls(client, ended, true, text);
}

/* Forgets a connection of the parent process without touching its sockets. The parent still has all its messages. */
static void disinherit(connection *inherited)
{
    fdn *client = inherited->client;
    if (inherited->state != CLOSED)
        free(inherited->endpoint);
    inherited->state = CLOSED;
    while (inherited->unread.first)
        forget(shift(&inherited->unread));
    return_held(inherited);
    discard(client, &inherited->waiting, "they were queued before a fork, so only the parent process sends them");
    inherited->posted = inherited->settled = inherited->transmitted;
    release(&client->lost[inherited->channel].node);
}

void leave_inherited_sessions(fdn *client)
{
    static const char why[] = "the process has forked, and the parent keeps the connection";
    bool was_up = current(client)->up;
    EACH_CONNECTION (each, client)
        disinherit(each);
    inherit_registrations(client);
    for (uint64_t number = client->oldest; number <= client->newest + 1; number++)
        end_session(session_at(client, number), why);
    client->seeks_candidate = false;
    client->tried = 0;
    client->redial_at = now_ms();
    repeat_registrations(client);
    for (call_state *call = client->calls; call; call = call->next)
        call->is_orphan |= call->call.served || !find_registration(client, call->call.id);
    end_calls(client, current(client), was_up, why);
}

bool is_session_confirmed(const session *of)
{
    return is_confirmed(&of->connections[DATA]) && is_confirmed(&of->connections[EVENTS]);
}

/* Leaves each former node that has finished and confirmed everything. */
void see_to_former_sessions(fdn *client)
{
    for (uint64_t number = client->oldest; number < client->newest; number++) {
        session *former = session_at(client, number);
        if (former->up && is_leaving(former) && is_session_confirmed(former)) {
            say_bye(former, NULL);
            end_session(former, "the node stops");
            end_calls(client, former, false, "the node stops");
        }
    }
    deliver_kept(client);
    if (client->has_due_kept) /* some may be of a session that has ended */
        return;
    while (client->poll_depth == 1 && client->oldest < client->newest && !session_at(client, client->oldest)->up)
        client->oldest++;
}
