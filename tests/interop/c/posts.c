/* Casts and events, together called posts: section 9.4 of docs/spec/0001-wire.md.
 *
 * A post has no answer, so each connection counts its posts: posted >= transmitted >= settled. A post is settled when
 * the node has answered a later ping, or when its possible loss was reported. No post is transmitted twice. */
#include "inside.h"

#include <inttypes.h>
#include <stdio.h>

#ifndef FDN_QUEUE_BYTES_MAX
#define FDN_QUEUE_BYTES_MAX ((size_t)256 << 20) /* of the envelopes that wait for one channel's credit, or for allowances */
#endif
#define PROGRESS_MS 1000 /* a post waits for a connection that has made progress within this time */

void report_unconfirmed(connection *of, const char *why)
{
    const char *noun = of->channel == EVENTS ? "events" : "casts";
    if (of->transmitted <= of->settled)
        return;
    fprintf(stderr, "fdn: %" PRIu64 " %s may not have arrived: %s\n", of->transmitted - of->settled, noun, why);
    of->settled = of->transmitted;
    of->client->has_losses = true;
}

/* A program that awaits input polls by itself. Its handlers must not run at a moment that it does not expect. */
static bool awaits_input(const fdn *client)
{
    for (const call_state *call = client->calls; call; call = call->next)
        if (!call->over)
            return true;
    return client->registrations != NULL;
}

/* Returns the bytes behind which a post waits. Only a post for a full receiver waits behind the held messages. */
static size_t backlog_of(const connection *to, mp_span target)
{
    bool is_behind_held = is_limited(to, target) || (to->held.first && !must_be_held(to, to->held.first));
    return to->waiting.bytes + (is_behind_held ? to->held.bytes : 0);
}

static bool makes_progress(const connection *to, mp_span target, int64_t within_ms)
{
    const connection *active = to->session->up ? to : &to->session->connections[COORDINATION];
    int64_t progress_at = is_limited(to, target) ? to->limited_progress_at : active->progress_at;
    return active->state != CLOSED && now_ms() < progress_at + within_ms;
}

static connection *way_of(fdn *client, int channel)
{
    return &current(client)->connections[channel];
}

/* Returns whether a former node is about to confirm its last messages, after which it can stop. */
static bool is_moving(fdn *client)
{
    EACH_CONNECTION (each, client)
        if (each->session != current(client) && each->session->up && now_ms() < each->progress_at + PROGRESS_MS)
            return true;
    return false;
}

/* Polls until at most `bytes` wait, or until the way to the target has stalled for `within_ms`. */
static void send_down_to(fdn *client, int channel, mp_span target, size_t bytes, int64_t within_ms)
{
    poll_inside(client, -1, 0, 0);
    while (true) {
        const connection *to = way_of(client, channel);
        if (!is_moving(client) && (backlog_of(to, target) <= bytes || !makes_progress(to, target, within_ms)))
            return;
        poll_inside(client, -1, SLICE_MS, 0);
    }
}

static void post(fdn *client, int channel, envelope sent, mp_span headers)
{
    see_to_fork(client);
    bool is_in_handler = client->poll_depth > 0;
    bool may_poll = !is_in_handler && !awaits_input(client);
    if (may_poll && now_ms() >= client->polled_at + SLICE_MS) /* the node may have said that it stops */
        poll_inside(client, -1, 0, 0);
    if (backlog_of(way_of(client, channel), sent.to) > FDN_QUEUE_BYTES_MAX && !is_in_handler)
        send_down_to(client, channel, sent.to, FDN_QUEUE_BYTES_MAX, STALL_MS);
    connection *to = way_of(client, channel);
    if (backlog_of(to, sent.to) > FDN_QUEUE_BYTES_MAX) {
        count_drop(client, &sent, "their queue exceeds FDN_QUEUE_BYTES_MAX");
        client->has_losses = true;
        return;
    }
    mp_writer writer = {0};
    sent.meta = request_meta(&(fdn_request){.headers = headers}, &writer);
    enqueue(to, sent, NULL, NEVER);
    mp_free(&writer);
    to->posted++;
    if (may_poll)
        send_down_to(client, channel, sent.to, 0, PROGRESS_MS);
    else
        pump(to);
}

void fdn_cast(fdn *client, const char *to, mp_span body, mp_span headers)
{
    post(client, DATA, (envelope){.kind = CAST, .to = text_span(to), .body = body}, headers);
}

void fdn_publish(fdn *client, const char *subject, mp_span body, mp_span headers)
{
    post(client, EVENTS, (envelope){.kind = EVENT, .to = text_span(subject), .body = body}, headers);
}

/* Returns whether all earlier posts of the channel are settled. The ping waits behind them, also through a failover. */
static bool confirm(connection *of, uint64_t timeout_ms)
{
    uint64_t posted = of->posted;
    mp_span answer;
    /* Only the answer to the payload "casts" follows the ERRORs of refused casts. A receipt does not. */
    mp_span body = of->channel == DATA ? text_span("\xa5" "casts") : (mp_span){0};
    bool may_be_refused = of->channel == DATA && of->state == OPEN && posted > of->flushed && posted > of->posted_before;
    if (of->settled == posted && !may_be_refused)
        return true;
    fdn_call *ping = begin_call(of, &(fdn_request){.to = PING, .body = body, .timeout_ms = timeout_ms});
    ping->state->is_internal = true;
    bool is_answered = fdn_wait(ping, &answer) == FDN_ITEM;
    fdn_done(ping);
    if (posted > of->posted) /* a lost former session has passed its unsent posts to the current one */
        posted = of->posted;
    if (is_answered)
        of->flushed = posted;
    if (is_answered && of->settled < posted && posted <= of->transmitted)
        of->settled = posted;
    return of->settled >= posted;
}

bool fdn_flush(fdn *client, uint64_t timeout_ms)
{
    see_to_fork(client);
    for (uint64_t number = client->oldest; number <= client->newest; number++)
        for (int channel = DATA; channel <= EVENTS; channel++)
            if (!confirm(&session_at(client, number)->connections[channel], timeout_ms ? timeout_ms : STALL_MS))
                return false;
    bool had_losses = client->has_losses;
    client->has_losses = false;
    flush_drops(client);
    return !had_losses;
}
