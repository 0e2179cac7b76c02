/* What the files of the client share. Users include fdn.h. */
#ifndef INSIDE_H
#define INSIDE_H

#include "fdn.h"
#include "wire.h"

#define CALL_MS 5000
#define SLICE_MS 100 /* of a wait whose condition may come true just before the poll blocks */
#define TOO_LARGE "the body exceeds the node's data.frame_bytes_max"
#define QUEUE_MAX 64 /* items waiting for the connection's credit, until `fdn_item` says no */
#define REDIAL_MS_MIN 50
#define KEY_SIZE 32
#define ATTACHMENTS_MAX 64
#define ATTACHED_BYTES_MIN 65536 /* below that, a frame of its own costs more than the copy */
#define NEVER INT64_MAX
#define UNLIMITED UINT64_MAX
enum { COORDINATION, DATA, EVENTS, CHANNELS };
extern const char *const CHANNEL_NAMES[CHANNELS];

/* An envelope on its way. Its deadline is written as it goes out. */
typedef struct outgoing {
    struct outgoing *next;
    fdn_call *call; /* that it goes with: cancelled means dropped */
    bool dropped;
    int64_t deadline_at;
    envelope envelope;
} outgoing;

typedef struct {
    outgoing *first, **last;
    size_t size, bytes;
} queue;

/* The further messages that a full receiver takes. On `events`, the receiver is a pattern. */
typedef struct {
    mp_span receiver;
    uint64_t left;
} allowance;

/* One connection: a DEALER for one attempt. */
typedef struct {
    fdn *client;
    int channel;
    enum { CLOSED, GREETING, OPEN } state;
    void *socket, *monitor;
    char *endpoint;
    int64_t greeting_until;
    int64_t progress_at; /* the dial, or the last use of credit */
    uint64_t epoch;
    uint64_t granted[2], sent[2]; /* messages and bytes since HELLO */
    uint64_t body_bytes_max;      /* a larger frame would end the connection */
    bool deaf, takes_attachments, has_flows;
    mp_span former_node; /* the id, as MessagePack, of a lost node at which casts or events may still wait */
    uint64_t former_epoch;
    queue exempt, waiting; /* what does not need credit goes ahead */
    uint64_t posted, transmitted, settled; /* totals of casts and events, over all nodes: see posts.c */
    queue held;                            /* for an allowance: see flows.c */
    bool is_held_mixed;                    /* `held` has more than the posts for one target */
    allowance *allowances;
    size_t allowance_count;
    int64_t allowances_void_at;
    int64_t limited_progress_at; /* the first limit, or the last use of an allowance */
} connection;

typedef struct item {
    struct item *next;
    mp_span value;
} item;

struct fdn_call_state {
    fdn_call call;
    struct fdn_call_state *next;
    int channel;
    int64_t deadline_at;
    bool over;   /* the far side expects and sends nothing more */
    bool dead;   /* swept at the end of the turn */
    bool is_internal; /* the program does not know this call */
    bool is_sent;     /* its CALL has left, so a lost connection fails it */
    bool is_too_large; /* its CALL or an item exceeds the node's limit, so the next poll fails it */
    bool windowed;
    /* What comes in: a reply's items, or a request's. */
    item *first, **last;
    uint64_t window[2], granted[2], received[2], read[2];
    bool ended;
    mp_span failure, taken;
    /* What goes out: a request's items, or a reply's. */
    bool sends, blocked;
    uint64_t allowed[2], sent[2];
};
typedef struct fdn_call_state call_state;

/* A subscription or a service: made again at each new node. */
typedef struct registration {
    struct registration *next;
    uint64_t id;
    int channel;
    char *to;
    mp_span body;
    bool service, takes_stream;
    int64_t due_at;    /* of the next SUBSCRIBE; NEVER once it is queued */
    bool was_accepted; /* by any node */
    bool is_confirmed; /* by the present node */
} registration;

struct fdn {
    void *context;
    fdn_handlers handlers;
    void *user;
    char *cluster, *name, *node;
    char **endpoints;
    size_t endpoint_count;
    uint8_t own_key[KEY_SIZE], secret[KEY_SIZE], *node_keys; /* one behind the other */
    size_t node_key_count;                                   /* 0: no keys */
    size_t ways, way, tried; /* a way is an endpoint and a key that the node there may have */
    int64_t redial_at, pause;
    bool up;
    mp_span identity; /* of the node */
    mp_span refusal;  /* the last failure of this round */
    connection connections[CHANNELS];
    call_state *calls;
    registration *registrations;
    uint64_t last_id, last_epoch, monitors;
    int poll_depth;  /* above 0 inside a handler */
    bool has_losses; /* of casts or events, since the last `fdn_flush` */
    char last_report[512];
};

/* values.c */
int64_t now_ms(void);
uint64_t chance(void);
char *text_copy(const char *text, size_t size);
mp_span text_span(const char *text);
void release(mp_span *span);
int channel_of(const char *name);
/* The body of an ERROR; ends with `release`. */
mp_span failure_body(const char *code, mp_span message, const char *hint, bool retryable);
mp_span message_of(mp_span failure);
/* Writes a line to standard error, unless it repeats the previous line. */
void report(fdn *client, const char *what, mp_span why);
/* Two unsigned totals of an array, from its element `from` on. */
bool read_pair(mp_span array, uint32_t from, uint64_t pair[2]);
void raise_totals(uint64_t held[2], const uint64_t heard[2]);
bool within(const uint64_t used[2], const uint64_t allowed[2]);

/* connection.c: one connection, its handshake, its credit and what waits to be sent on it */
void dial(connection *to, const char *endpoint, size_t size);
void shut(connection *gone); /* keeps the unsent calls, casts and events for the next node */
void clear_queue(queue *line);
void push(queue *behind, outgoing *entry);
bool is_post(const outgoing *entry);
void enqueue(connection *to, envelope sent, fdn_call *call, int64_t deadline_at);
bool transmit(connection *to, const outgoing *entry); /* false when ZeroMQ does not take it now */
void pump(connection *to);
void limit_unread(connection *of);
void receive(connection *from);
void watch(connection *watched);

/* flows.c: flow control for each receiver */
bool is_limited(const connection *of, mp_span target);
bool must_be_held(const connection *of, const outgoing *entry);
void hold(connection *of, outgoing *entry);
void spend_allowance(connection *of, const outgoing *entry);
void lift_limits(connection *of); /* the held messages wait for credit again */
void on_flow_notice(connection *from, const envelope *heard);

/* attached.c: large payloads beside the batch */
typedef struct {
    mp_span parts[ATTACHMENTS_MAX];
    uint32_t count;
} attachments;
/* Put what came beside an envelope into its body, which then lives in the writer; false: it does not fit together. */
bool inline_body(envelope *heard, const mp_span *frames, uint32_t count, mp_writer *writer);
/* Take a large body out of an envelope; its meta then lives in the writer. False: the envelope stays as it is. */
bool lay_beside(envelope *sent, mp_span *attachment, mp_writer *writer);

/* calls.c: calls of both directions and their streams */
call_state *new_call(fdn *client, int channel, bool served, uint64_t id, mp_span to);
call_state *find_call(fdn *client, int channel, bool served, uint64_t id);
/* `failure` is the body of an ERROR, or empty. */
void finish(call_state *call, mp_span failure);
void fail_with(call_state *call, const char *code, const char *message, bool retryable);
void cancel(call_state *call);
void leave(call_state *call, bool tell);
void late(call_state *call);
void came(call_state *call, mp_span body, bool counted);
void sweep(fdn *client);
mp_span request_meta(mp_span headers, const uint64_t window[2], bool request_stream, mp_writer *writer);

/* posts.c: casts and events */
void report_unconfirmed(connection *of, uint64_t until, const char *why); /* `until` is a total of posts */
void drain(connection *of); /* waits for as long as the node takes posts, and reports the rest */

/* registrations.c: subscriptions and services */
registration *find_registration(fdn *client, uint64_t id);
void remove_registration(fdn *client, uint64_t id);
void send_registrations(fdn *client); /* queues each SUBSCRIBE that is due */
/* With `is_awaited`, the registration's call tells the program of the failure. */
void on_registration_error(fdn *client, registration *made, mp_span failure, bool is_awaited);

/* fdn.c: the client as a whole */
void lose(connection *lost, const char *why);
void on_envelope(connection *from, const envelope *heard);

#endif
