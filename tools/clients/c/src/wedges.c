/* Leaves a node whose event loop is blocked: "Wedged nodes" in section 5 of docs/spec/0001-wire.md.
 *
 * Such a node still answers on `coordination`, and lists itself as wedged. If another member serves, the client leaves:
 * - A client that only calls moves at once. Its open calls stay at the former node until their timeouts.
 * - Any other client may have messages there, which must not arrive behind newer ones. So it first waits for a recovery,
 *   which loses nothing. It then abandons the node as a lost one, and the node drops those messages. */
#include "inside.h"

#define ASK_MS 1000          /* between two requests for the members, while the node is wedged */
#define UNGREETED_MS 3000    /* after which an unanswered HELLO makes the client ask. A new client has missed the notice. */
#define RECOVERY_MS_MIN 5000 /* exceeds the stall after which a node holds back the messages of its clients */
#define RECOVERY_MS_MAX 15000

void see_to_wedge(fdn *client)
{
    session *at = current(client);
    wedge *known = &at->wedge;
    bool is_ungreeted = at->connections[DATA].state == GREETING || at->connections[EVENTS].state == GREETING;
    if (is_ungreeted && known->ungreeted_at == 0)
        known->ungreeted_at = now_ms() + UNGREETED_MS;
    if (!is_ungreeted)
        known->ungreeted_at = 0;
    if (now_ms() < wedge_due_at(client))
        return;
    known->asks_at = 0;
    known->ungreeted_at = is_ungreeted ? NEVER : 0;
    known->members_call = request_members(&at->connections[COORDINATION]);
}

int64_t wedge_due_at(fdn *client)
{
    const wedge *known = &current(client)->wedge;
    return known->asks_at ? known->asks_at : known->ungreeted_at ? known->ungreeted_at : NEVER;
}

/* Returns the node's own entry, or an empty span. Tells whether another member serves. */
static mp_span read_members(mp_span members, bool *has_other)
{
    mp_reader reader = mp_read(members);
    mp_head array = {0};
    mp_span member, own = {0};
    mp_next(&reader, &array);
    while (array.type == MP_ARRAY && array.count-- > 0 && mp_skip(&reader, &member)) {
        if (mp_peek(mp_find(member, "me")).truth)
            own = member;
        else
            *has_other |= mp_is(mp_find(member, "state"), "serving") && mp_peek(mp_find(member, "reachable")).truth;
    }
    return own;
}

/* Returns whether the node may have casts or events of this client, or for it. */
static bool has_messages(const connection *of)
{
    return of->state == OPEN && (of->posted > of->posted_before || has_registrations(of));
}

/* One of these calls may be the work that blocks the node, and its caller has chosen how long to wait. */
static bool has_calls_from_before(const session *at)
{
    const connection *data = &at->connections[DATA];
    for (const call_state *call = data->client->calls; call; call = call->next) {
        bool is_users = !call->call.served && !call->windowed && !is_systems(call->call.to);
        if (call->through == data && is_users && is_under_way(call) && call->call.id <= at->wedge.last_id)
            return true;
    }
    return false;
}

static void move_with_calls_open(session *from)
{
    move_on(from->connections[COORDINATION].client);
    from->connections[DATA].is_barrier = false; /* it has no casts, and the node would not answer the ping */
}

void on_wedge_members(connection *from, mp_span members)
{
    fdn *client = from->client;
    session *at = from->session;
    const connection *data = &at->connections[DATA], *events = &at->connections[EVENTS];
    bool has_other = false;
    mp_span own = read_members(members, &has_other);
    at->wedge.members_call = 0;
    if (at != current(client) || !mp_is(mp_find(own, "state"), "wedged")) {
        at->wedge.abandons_at = 0;
        return;
    }
    at->wedge.asks_at = now_ms() + ASK_MS;
    if (at->wedge.abandons_at == 0) { /* the client waits as long again as the node has been blocked */
        uint64_t lag_ms = mp_number(mp_find(own, "lag_ms"), 0);
        lag_ms = lag_ms < RECOVERY_MS_MIN ? RECOVERY_MS_MIN : lag_ms > RECOVERY_MS_MAX ? RECOVERY_MS_MAX : lag_ms;
        at->wedge.abandons_at = now_ms() + (int64_t)lag_ms;
        at->wedge.last_id = client->last_id;
    }
    if (!has_other || client->seeks_candidate)
        return;
    bool may_lose = has_messages(data) || has_messages(events);
    if (!may_lose && data->state != GREETING && events->state == CLOSED && may_move(client, from)) {
        move_with_calls_open(at);
    } else if ((may_lose && now_ms() < at->wedge.abandons_at) || has_calls_from_before(at)) {
        return;
    } else {
        say_bye(at, "moved");
        lose(from, "it is wedged");
    }
    learn_successors(client, members);
}
