/* A client of fdn: calls and is called, streams, publishes and subscribes, and finds another node when its own is lost,
 * is wedged or stops.
 *
 *     const char *nodes[] = {"tcp://127.0.0.1:7400", NULL};
 *     fdn *client = fdn_open("fdn", "shop", nodes, &(fdn_handlers){0}, NULL);
 *     fdn_call *call = fdn_begin(client, &(fdn_request){.to = "math.add", .body = mp_written(&body)});
 *     if (fdn_wait(call, &sum) == FDN_ITEM) ...
 *
 * Use a client from one thread. The client works inside `fdn_poll`, which calls the `fdn_handlers`. A program that serves
 * or subscribes calls `fdn_poll` in a loop. A program that only calls, casts and publishes needs no such loop.
 * A handler may wait for a call. Its further casts and events then wait in order, for up to half of that call's timeout.
 * Calls and other handlers run meanwhile.
 * The client reports lost messages and refusals on standard error.
 *
 * Bodies are spans of encoded MessagePack; an empty span is nil. What a function takes it copies; what a handler is
 * given lives until the handler returns. */
#ifndef FDN_H
#define FDN_H

#include "msgpack.h"

#ifdef __cplusplus
extern "C" {
#endif
#pragma GCC visibility push(default)

typedef struct fdn fdn;
typedef struct fdn_call fdn_call;

typedef struct {
    mp_span subject, body, headers, origin; /* subject: text; origin: a str, or empty */
    uint64_t missed;                        /* the number of events that are known to be lost before this one */
    bool has_gap;                           /* an unknown number of further events may be lost before this one */
} fdn_event;

/* Those that are not needed may be left out. */
typedef struct {
    void (*connected)(void *user, mp_span identity);
    void (*unreachable)(void *user, mp_span failure); /* every endpoint was tried; after a pause, they are again */
    void (*lost)(void *user, const char *why);        /* events may be missed; a move without a gap calls only `connected` */
    void (*event)(void *user, uint64_t subscription, const fdn_event *event);
    void (*called)(void *user, uint64_t service, fdn_call *call); /* a service of ours */
    void (*withdrawn)(void *user, uint64_t id, mp_span failure);  /* a service or subscription, by the node */
    void (*arrived)(fdn_call *call);                              /* `fdn_take` has news */
    void (*room)(fdn_call *call); /* `fdn_item` said no; now it may say yes */
    void (*over)(fdn_call *call); /* nobody waits for this answer of ours any more; the call is gone after this */
} fdn_handlers;

/* One call: of ours, from `fdn_begin` until `fdn_done`; or to a service of ours, from `called` until it is answered
 * with `fdn_reply`, `fdn_fail` or `fdn_end`, or `over`. Either side may have a stream of items to read and one to
 * send. The fields in front are for reading, but for `user`, which is yours.
 *
 * Without an `over` handler, a served call lives until its answer, and a late answer does nothing. Beyond 64 MiB of
 * calls that have expired, the client frees the oldest. */
struct fdn_call {
    void *user;
    fdn *client;
    uint64_t id;
    mp_span to; /* text */
    bool served, wants_answer, streamed, request_stream;
    mp_span body, headers, origin; /* of a served call */
    uint64_t deadline_ms;
    struct fdn_call_state *state;
};

typedef struct {
    const char *to;
    mp_span body, headers;
    const char *channel; /* NULL: data */
    uint64_t timeout_ms; /* of the whole call. 0: 5 s, and with a `window` 5 s of silence */
    uint64_t window[2];  /* items and bytes of a streamed reply; 0: one answer is wanted */
    bool request_stream; /* `fdn_item` and `fdn_end` follow */
} fdn_request;

typedef enum { FDN_NOTHING, FDN_ITEM, FDN_END, FDN_FAILED } fdn_taken;

/* `name` is the client's name in `fdn clients`, and callers address its services as `SERVICE@NAME`. Metrics count the
 * client under that name if it matches [A-Za-z0-9._-]{1,64}. Names need not be unique.
 * `endpoints` ends with NULL. Returns NULL without an endpoint. The handlers may be NULL. The first use dials. */
fdn *fdn_open(const char *cluster, const char *name, const char *const *endpoints, const fdn_handlers *, void *user);

/* Ends all services and subscriptions without losing a message. It polls until the nodes have sent their last calls,
 * casts and events, and the program has answered those calls. No handler may call it. Returns false if it has given up,
 * after the time limits of `fdn_close`. */
bool fdn_drain(fdn *client);

/* Waits until the node has confirmed all casts, events and answers, says BYE, and frees the client with its calls. It
 * runs no handler, and no handler may call it. It waits while the node makes progress, for 30 s without any, and for
 * 10 s without a node. It reports what is left. */
void fdn_close(fdn *client);

/* Right after `fdn_open`, in a cluster with keys. All keys have 32 octets; `nodes` are the public ones of the nodes
 * that may be dialled, one behind the other. `fdn keys` writes them in hexadecimal digits, and says whose our own is:
 * that has to be our name. */
void fdn_use_keys(fdn *client, const uint8_t *own, const uint8_t *secret, const uint8_t *nodes, size_t node_count);

/* Wait, at most so long (-1: for ever), until something has happened or `fd` can be read; returns whether it can. */
bool fdn_poll(fdn *client, int fd, long timeout_ms);

fdn_call *fdn_begin(fdn *client, const fdn_request *request);
fdn_taken fdn_take(fdn_call *call, mp_span *value); /* the next item, or the failure; both live until the next take */
fdn_taken fdn_wait(fdn_call *call, mp_span *value); /* the same, but never FDN_NOTHING: it polls meanwhile */
void fdn_done(fdn_call *call);                      /* if it is under way: stops it */

bool fdn_item(fdn_call *call, mp_span body); /* false: no room, wait for `room` */
void fdn_end(fdn_call *call);
void fdn_fail(fdn_call *call, const char *code, const char *message, const char *hint);
void fdn_reply(fdn_call *call, mp_span body);

/* Casts and events are sent at most once. They wait in a queue for credit, and through a failover. The messages for a
 * full receiver wait apart, and delay no others.
 *
 * Without an open call, a service or a subscription, both functions poll until the message has left, or until the
 * connection has stalled for 1 s. Otherwise they poll only while the queue exceeds FDN_QUEUE_BYTES_MAX. A full queue
 * drops the message inside a handler, without a node, or after a stall of 30 s. */
void fdn_cast(fdn *client, const char *to, mp_span body, mp_span headers);
void fdn_publish(fdn *client, const char *subject, mp_span body, mp_span headers);

/* Polls until the node has all earlier casts and events, for at most `timeout_ms` on each channel (0: 30 s).
 * Returns false after that time, or if a message since the last flush was refused or may be lost. A node refuses a cast
 * to a name that no instance serves. */
bool fdn_flush(fdn *client, uint64_t timeout_ms);

/* Both are answered like a call, whose id is then the subscription's. `options`: a map of section 4.5, 4.7 or 4.24.
 * The subscription outlives that call and every failover. Only `fdn_withdraw` or a node's ERROR ends it. */
fdn_call *fdn_subscribe(fdn *client, const char *pattern, mp_span options);
fdn_call *fdn_serve(fdn *client, const char *name, bool takes_stream, mp_span options);
void fdn_withdraw(fdn *client, uint64_t id);

void fdn_listen(fdn *client, const char *channel, bool listening); /* stop reading a channel, or go on */

#pragma GCC visibility pop
#ifdef __cplusplus
}
#endif

#endif
