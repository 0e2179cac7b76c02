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
#define STALL_MS 30000   /* the longest wait for a node that gives no credit */
#define OUTAGE_MS 10000  /* the longest wait of `fdn_close` for any node */

void report_unconfirmed(connection *of, uint64_t until, const char *why)
{
    char what[80];
    if (until <= of->settled)
        return;
    const char *noun = of->channel == EVENTS ? "events" : "casts";
    snprintf(what, sizeof what, "%" PRIu64 " %s may not have arrived", until - of->settled, noun);
    report(of->client, what, text_span(why));
    of->settled = until;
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
    const connection *active = to->client->up ? to : &to->client->connections[COORDINATION];
    int64_t progress_at = is_limited(to, target) ? to->limited_progress_at : active->progress_at;
    return active->state != CLOSED && now_ms() < progress_at + within_ms;
}

/* Polls until at most `bytes` wait, or until the way to the target has stalled for `within_ms`. */
static void send_down_to(connection *to, mp_span target, size_t bytes, int64_t within_ms)
{
    fdn_poll(to->client, -1, 0);
    while (backlog_of(to, target) > bytes && makes_progress(to, target, within_ms))
        fdn_poll(to->client, -1, SLICE_MS);
}

static void post(connection *to, int64_t kind, const char *name, mp_span body, mp_span headers)
{
    fdn *client = to->client;
    mp_span target = text_span(name);
    bool is_in_handler = client->poll_depth > 0;
    if (backlog_of(to, target) > FDN_QUEUE_BYTES_MAX && !is_in_handler)
        send_down_to(to, target, FDN_QUEUE_BYTES_MAX, STALL_MS);
    if (backlog_of(to, target) > FDN_QUEUE_BYTES_MAX) {
        report(client, "casts or events are dropped", text_span("their queue exceeds FDN_QUEUE_BYTES_MAX"));
        client->has_losses = true;
        return;
    }
    mp_writer writer = {0};
    mp_span meta = request_meta(headers, NULL, false, &writer);
    enqueue(to, (envelope){.kind = kind, .to = target, .meta = meta, .body = body}, NULL, NEVER);
    mp_free(&writer);
    to->posted++;
    if (is_in_handler || awaits_input(client))
        pump(to);
    else
        send_down_to(to, target, 0, PROGRESS_MS);
}

void fdn_cast(fdn *client, const char *to, mp_span body, mp_span headers)
{
    post(&client->connections[DATA], CAST, to, body, headers);
}

void fdn_publish(fdn *client, const char *subject, mp_span body, mp_span headers)
{
    post(&client->connections[EVENTS], EVENT, subject, body, headers);
}

/* Returns whether all earlier posts of the channel are settled. The ping waits behind them, also through a failover. */
static bool confirm(connection *of, uint64_t timeout_ms)
{
    uint64_t posted = of->posted;
    mp_span answer;
    if (of->settled == posted)
        return true;
    fdn_request request = {.to = "fdn.node.ping", .channel = CHANNEL_NAMES[of->channel], .timeout_ms = timeout_ms};
    fdn_call *ping = fdn_begin(of->client, &request);
    ping->state->is_internal = true;
    if (fdn_wait(ping, &answer) == FDN_ITEM && of->settled < posted)
        of->settled = posted;
    fdn_done(ping);
    return of->settled >= posted;
}

bool fdn_flush(fdn *client, uint64_t timeout_ms)
{
    for (int channel = DATA; channel <= EVENTS; channel++)
        if (!confirm(&client->connections[channel], timeout_ms ? timeout_ms : STALL_MS))
            return false;
    bool had_losses = client->has_losses;
    client->has_losses = false;
    return !had_losses;
}

void drain(connection *of)
{
    uint64_t before;
    do
        before = of->transmitted;
    while (!confirm(of, of->client->up ? STALL_MS : OUTAGE_MS) && of->transmitted > before);
    report_unconfirmed(of, of->posted, "no node confirmed them before fdn_close");
}
