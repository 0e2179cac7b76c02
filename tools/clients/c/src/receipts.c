/* The pings with which a node confirms a connection's messages: sections 6.4 and 9.4 of docs/spec/0001-wire.md.
 *
 * These pings are no calls of the program. The id of each holds its purpose, and the number of posts before it. */
#include "inside.h"

#include <linux/tcp.h>
#include <netinet/in.h>
#include <stdlib.h>
#include <sys/socket.h>

#define RECEIPT_MS 50      /* a sender asks for a receipt after this time, */
#define RECEIPT_POSTS 256  /* or after this number of posts */
#define PROGRESS_BYTES 4096 /* more than the pings of one time limit */
#define PURPOSE_SHIFT 60

enum {
    RECEIPT = 1, /* The reply says that the posts have reached their nodes, so a crash of this node cannot lose them. */
    REPORT,      /* The reply names the receivers for which posts still wait. */
    GOODBYE      /* The reply says that this node has all messages. */
};

static void ping(connection *to, uint64_t purpose, mp_span body)
{
    uint64_t id = purpose << PURPOSE_SHIFT | to->transmitted;
    outgoing entry = {.deadline_at = NEVER, .envelope = {.kind = CALL, .to = text_span(PING), .id = id, .body = body}};
    if (!transmit(to, &entry))
        return;
    to->pinged = to->transmitted;
    to->pinged_at = now_ms();
    if (purpose != RECEIPT) {
        to->awaited_ping = id;
        to->has_unconfirmed_answers = false;
    }
}

static bool may_ping(const connection *of)
{
    return of->state == OPEN && of->awaited_ping == 0 && !of->exempt.first && within(of->sent, of->granted);
}

int64_t receipt_due_at(const connection *of)
{
    bool is_in_use = of->session == current(of->client) && !of->client->is_closing;
    if (!is_in_use || !may_ping(of) || of->transmitted <= of->pinged || of->transmitted <= of->settled)
        return NEVER;
    return of->transmitted - of->pinged >= RECEIPT_POSTS ? 0 : of->pinged_at + RECEIPT_MS;
}

/* The ping overtakes the held messages. Each of them has a limited receiver. */
static void ask_for_report(connection *to)
{
    mp_writer body = {0};
    mp_free(&to->held_receivers);
    for (size_t i = 0; to->held.first && i < to->allowance_count; i++)
        mp_text(&to->held_receivers, to->allowances[i].receiver);
    mp_str(&body, "waiting");
    ping(to, REPORT, mp_written(&body));
    mp_free(&body);
}

/* A closing client needs a report only for messages that wait behind it. */
static bool needs_report(const connection *of)
{
    const connection *next = &current(of->client)->connections[of->channel];
    return of->is_barrier && (!of->client->is_closing || next->waiting.first || next->held.first);
}

bool is_confirmed(const connection *of)
{
    bool has_queued = of->waiting.first || of->held.first || of->exempt.first;
    bool has_unsent = of->transmitted < of->posted || (of->state == OPEN && has_queued);
    bool has_unconfirmed = of->settled < of->transmitted || of->has_unconfirmed_answers || of->awaited_ping != 0;
    return !has_unsent && !has_unconfirmed && !needs_report(of);
}

/* While messages are held, an empty report would be repeated without a pause. */
static int64_t report_due_at(const connection *of)
{
    return of->held.first && !of->blocks_all ? of->pinged_at + SLICE_MS : 0;
}

void send_pings(connection *to)
{
    static const uint8_t yes[] = {0xc3};
    if (!may_ping(to))
        return;
    if (receipt_due_at(to) <= now_ms())
        ping(to, RECEIPT, (mp_span){yes, sizeof yes});
    else if (to->waiting.first)
        return;
    else if (needs_report(to) && !has_barrier_before(to) && now_ms() >= report_due_at(to))
        ask_for_report(to);
    else if (!needs_report(to) && !to->held.first && is_leaving(to->session) && !is_confirmed(to))
        ping(to, GOODBYE, (mp_span){0});
}

static void on_report(connection *from, mp_span body)
{
    mp_reader reader = mp_read(body);
    mp_head map = {0};
    mp_span name, count;
    mp_next(&reader, &map);
    mp_free(&from->blocked);
    from->blocked = from->held_receivers;
    from->held_receivers = (mp_writer){0};
    while (map.type == MP_MAP && map.count-- > 0 && mp_skip(&reader, &name) && mp_skip(&reader, &count))
        mp_raw(&from->blocked, name);
    from->blocks_all = map.type != MP_MAP;
    from->is_barrier = from->blocks_all || from->blocked.size > 0;
    on_barrier_change(from);
}

bool on_ping_answer(connection *from, const envelope *heard)
{
    uint64_t purpose = heard->id >> PURPOSE_SHIFT, posts = heard->id & ((UINT64_C(1) << PURPOSE_SHIFT) - 1);
    if (purpose == 0 || (heard->kind != REPLY && heard->kind != ERROR))
        return false;
    if (heard->id == from->awaited_ping)
        from->awaited_ping = 0;
    if (posts > from->settled && posts <= from->transmitted) {
        from->settled = posts;
        from->progress_at = now_ms();
    }
    if (purpose == REPORT && from->is_barrier)
        on_report(from, heard->kind == REPLY ? heard->body : (mp_span){0});
    return true;
}

void note_acknowledged_bytes(connection *of)
{
    struct tcp_info info = {0};
    socklen_t size = sizeof info;
    if (of->state != OPEN || getsockopt(of->descriptor, IPPROTO_TCP, TCP_INFO, &info, &size) != 0)
        return;
    if (info.tcpi_bytes_acked >= of->acknowledged_bytes + PROGRESS_BYTES) {
        of->acknowledged_bytes = info.tcpi_bytes_acked;
        of->progress_at = now_ms();
    }
}
