/* Flow control for each receiver, in both directions: sections 6.2 and 6.3 of docs/spec/0001-wire.md.
 *
 * The node names its full receivers, and how many further messages each takes. A message without an allowance moves
 * from `waiting` to `held`, so that it delays no other. Every held message is older than every waiting message.
 * A message for a receiver whose earlier messages still wait at a former node is held too: section 6.4. */
#include "inside.h"

#include <stdlib.h>
#include <string.h>

#define NOTICE_MS 10000 /* the node repeats its notice each second, so an older notice is void */

/* Removes the first token from `rest`, with its dot. */
static mp_span next_token(mp_span *rest)
{
    const uint8_t *dot = memchr(rest->at, '.', rest->size);
    mp_span token = {rest->at, dot ? (size_t)(dot - rest->at) : rest->size};
    size_t taken = token.size + (dot != NULL);
    *rest = (mp_span){rest->at + taken, rest->size - taken};
    return token;
}

static bool matches(mp_span pattern, mp_span subject)
{
    while (pattern.size > 0 && subject.size > 0) {
        mp_span wanted = next_token(&pattern), token = next_token(&subject);
        if (equals(wanted, text_span(">")))
            return true;
        if (!equals(wanted, token) && !equals(wanted, text_span("*")))
            return false;
    }
    return pattern.size == 0 && subject.size == 0;
}

/* Returns the next allowance after `last` that applies to a target. Pass NULL for the first. */
static allowance *next_allowance(const connection *of, mp_span target, allowance *last)
{
    for (size_t i = last ? (size_t)(last - of->allowances) + 1 : 0; i < of->allowance_count; i++)
        if ((of->channel == EVENTS ? matches : equals)(of->allowances[i].receiver, target))
            return &of->allowances[i];
    return NULL;
}

static bool needs_allowance(const connection *of, const outgoing *entry)
{
    return is_post(entry) || (entry->envelope.kind == CALL && of->channel == DATA);
}

static mp_span without_node(mp_span target)
{
    const uint8_t *at = target.size > 0 ? memchr(target.at, '@', target.size) : NULL;
    return at ? (mp_span){target.at, (size_t)(at - target.at)} : target;
}

static bool blocks(const connection *former, mp_span target)
{
    mp_reader reader = mp_read(mp_written(&former->blocked));
    mp_head name;
    if (!former->is_barrier || former->posted == former->posted_before)
        return false;
    while (!former->blocks_all && mp_next(&reader, &name))
        if (former->channel == EVENTS ? matches(name.octets, target)
                                      : equals(without_node(name.octets), without_node(target)))
            return true;
    return former->blocks_all;
}

/* Returns the connection of the same channel in the session before, or NULL. */
static const connection *before(const connection *of)
{
    fdn *client = of->client;
    if (of->session == session_at(client, client->oldest))
        return NULL;
    return &session_at(client, (uint64_t)(of->session - client->sessions) + SESSIONS_MAX - 1)->connections[of->channel];
}

static bool is_behind_barrier(const connection *of, mp_span target)
{
    for (const connection *former = before(of); former; former = before(former))
        if (blocks(former, target))
            return true;
    return false;
}

bool has_barrier_before(const connection *of)
{
    for (const connection *former = before(of); former; former = before(former))
        if (former->is_barrier)
            return true;
    return false;
}

void on_barrier_change(connection *former)
{
    EACH_CONNECTION (each, former->client)
        if (each->channel == former->channel && each != former) {
            return_held(each);
            if (former->progress_at > each->limited_progress_at)
                each->limited_progress_at = former->progress_at;
        }
}

bool is_limited(const connection *of, mp_span target)
{
    return next_allowance(of, target, NULL) != NULL || is_behind_barrier(of, target);
}

bool must_be_held(const connection *of, const outgoing *entry)
{
    const call_state *call = entry->call ? entry->call->state : NULL;
    if (of->allowance_count == 0 && !has_barrier_before(of))
        return false;
    /* The ping of a flush follows all earlier posts, and the end of a request stream follows its CALL. */
    if (call && (call->is_internal || (entry->envelope.kind == END && !call->is_sent)))
        return of->held.first != NULL;
    if (!needs_allowance(of, entry))
        return false;
    for (allowance *each = NULL; (each = next_allowance(of, entry->envelope.to, each));)
        if (each->left == 0)
            return true;
    return is_behind_barrier(of, entry->envelope.to);
}

void hold(connection *of, outgoing *entry)
{
    const outgoing *first = of->held.first;
    if (first == NULL)
        of->is_held_mixed = false;
    of->is_held_mixed |= !is_post(entry) || (first && !equals(first->envelope.to, entry->envelope.to));
    push(&of->held, entry);
}

void spend_allowance(connection *of, const outgoing *entry)
{
    if (!needs_allowance(of, entry))
        return;
    for (allowance *each = NULL; (each = next_allowance(of, entry->envelope.to, each));) {
        each->left -= each->left > 0;
        of->limited_progress_at = of->progress_at;
    }
}

void return_held(connection *of)
{
    prepend(&of->waiting, &of->held);
}

static void forget_allowances(connection *of)
{
    while (of->allowance_count > 0)
        release(&of->allowances[--of->allowance_count].receiver);
    free(of->allowances);
    of->allowances = NULL;
}

void lift_limits(connection *of)
{
    forget_allowances(of);
    return_held(of);
}

static void on_allowances(connection *from, mp_span body)
{
    mp_reader reader = mp_read(body);
    mp_head map;
    mp_span name, count;
    if (from->allowance_count == 0)
        from->limited_progress_at = now_ms();
    forget_allowances(from);
    if (mp_next(&reader, &map) && map.type == MP_MAP && map.count > 0 && map.count <= body.size) {
        from->allowances = mp_room(map.count * sizeof *from->allowances);
        while (map.count-- > 0 && mp_skip(&reader, &name) && mp_skip(&reader, &count))
            from->allowances[from->allowance_count++] = (allowance){mp_copy(mp_peek(name).octets), mp_number(count, 0)};
    }
    from->allowances_void_at = now_ms() + NOTICE_MS;
    if (from->is_held_mixed || from->allowance_count == 0) /* otherwise `pump` only needs the first held message */
        return_held(from);
}

void on_flow_notice(connection *from, const envelope *heard)
{
    static const uint8_t no_holdup[] = {0x93, 0, 0, 0xa0};
    envelope answer = {.kind = CORE, .to = heard->to, .id = heard->id, .body = heard->body};
    if (equals(heard->to, text_span("fdn.flows"))) {
        on_allowances(from, heard->body);
        return;
    }
    /* Handlers run while the socket is read, so all earlier messages are handled. A hung handler shows as silence. */
    if (equals(heard->to, text_span("fdn.holdup")))
        answer.body = (mp_span){no_holdup, sizeof no_holdup};
    else if (!equals(heard->to, text_span("fdn.mark")))
        return;
    enqueue(from, answer, NULL, NEVER);
    pump(from);
}
