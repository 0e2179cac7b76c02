/* What the files of the client share. Users include fdn.h. */
#ifndef INSIDE_H
#define INSIDE_H

#include "fdn.h"
#include "wire.h"

#define CALL_MS 5000
#define STALL_MS 30000 /* the longest wait for a node that makes no progress */
#define PING "fdn.node.ping"
#define GAP "fdn.gap"
#define SLICE_MS 100 /* of a wait whose condition may come true just before the poll blocks */
#define TURN_MS 20 /* for which handlers run before the other connections are read */
#define QUEUE_MAX 64 /* items waiting for the connection's credit, until `fdn_item` says no */
#define REDIAL_MS_MIN 50
#define KEY_SIZE 32
#define ATTACHMENTS_MAX 64
#define ATTACHED_BYTES_MIN 65536 /* below that, a frame of its own costs more than the copy */
#define SESSIONS_MAX 8 /* the current one, a candidate, and former ones that still have work */
#define DROP_TARGETS_MAX 32 /* targets that get lines of their own in one interval of the log */
#define TARGET_CHARACTERS_MAX 200
#define NEVER INT64_MAX
#define UNLIMITED UINT64_MAX
enum { COORDINATION, DATA, EVENTS, CHANNELS };
extern const char *const CHANNEL_NAMES[CHANNELS];

typedef struct session session;

/* An envelope on its way. Its deadline is written as it goes out. */
typedef struct outgoing {
    struct outgoing *next;
    fdn_call *call; /* that it goes with: cancelled means dropped */
    bool dropped;
    bool is_stale; /* a kept event whose connection has ended, so that no HANDLED can name it */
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

/* A batch whose envelopes are being dispatched. */
typedef struct {
    batch rest;
    const mp_span *frames;
    uint32_t count;
} open_batch;

/* A running `event` or `called` handler. */
typedef struct handler_run {
    const struct handler_run *outer;
    uint64_t registration_id;
    unsigned depth;
    int64_t began_at;
    uint64_t last_id; /* the calls that the handler begins have greater ids */
} handler_run;

/* One connection: a DEALER for one attempt. */
typedef struct {
    fdn *client;
    session *session;
    int channel;
    enum { CLOSED, GREETING, OPEN } state;
    void *socket, *monitor;
    char *endpoint;
    int64_t greeting_until;
    bool is_silent; /* the last dial has timed out */
    int64_t progress_at; /* the dial, or the last message that the node has taken or confirmed */
    int descriptor;      /* of libzmq's TCP connection, for its statistics and its reset */
    uint64_t acknowledged_bytes;
    uint64_t epoch;
    uint64_t granted[2], sent[2]; /* messages and bytes since HELLO */
    uint64_t body_bytes_max;      /* a larger frame would end the connection */
    uint64_t posted_before;                 /* `transmitted` when the previous session ended */
    enum { NAMED, UNNAMED, NAMING } naming; /* of the client's lost connection on this channel */
    open_batch *reading;
    queue unread;          /* the rest of a batch whose turn has ended */
    queue exempt, waiting; /* what does not need credit goes ahead */
    uint64_t posted, transmitted, settled; /* totals of casts and events, over all nodes: see posts.c */
    uint64_t flushed;                      /* `posted` at the last answered ping of a flush */
    queue held;                            /* for an allowance: see flows.c */
    bool is_held_mixed;                    /* `held` has more than the posts for one target */
    allowance *allowances;
    size_t allowance_count;
    int64_t allowances_void_at;
    int64_t limited_progress_at; /* the first limit, or the last use of an allowance */
    uint64_t pinged;             /* `transmitted` at the last ping: see receipts.c */
    int64_t pinged_at;
    uint64_t awaited_ping;        /* the id of the open ping of a client that leaves, or 0 */
    bool has_unconfirmed_answers; /* or an UNSUBSCRIBE */
    uint64_t drains_after;        /* `posted` when `fdn_drain` began */
    uint64_t next_epoch;          /* at a former node: of the last connection that was named for its calls, or 0 */
    /* At a former node: newer messages must not overtake those that still wait here. */
    bool is_barrier, blocks_all;
    mp_writer blocked, held_receivers; /* names as MessagePack: of the last report, and for the next one */
} connection;

/* The client's view of a current node that may be wedged: see wedges.c. */
typedef struct {
    uint64_t members_call; /* the id of the open request for the members, or 0 */
    int64_t asks_at;       /* the time of the next request, or 0 */
    int64_t ungreeted_at;  /* the time of the request that an unanswered HELLO causes, or 0 */
    int64_t abandons_at;   /* the end of the wait for a recovery; 0 unless the node is wedged */
    uint64_t last_id;      /* the calls that began after the wedge have greater ids */
} wedge;

/* The connections to one node: see sessions.c. */
struct session {
    connection connections[CHANNELS];
    size_t way; /* that has reached the node */
    bool up;
    int64_t paused_until; /* for the receivers that return to a restarted node; 0 once messages may leave */
    bool has_gap;     /* the node has ended a subscription before the next node confirmed it */
    mp_span identity; /* of the node */
    wedge wedge;
};

/* A connection whose casts or events may still wait at its node. */
typedef struct {
    mp_span node; /* the id, as MessagePack; empty if there is no such connection */
    uint64_t epoch;
} lost_connection;

typedef struct item {
    struct item *next;
    mp_span value;
} item;

struct fdn_call_state {
    fdn_call call;
    struct fdn_call_state *next;
    connection *through;
    int64_t deadline_at;
    bool over;   /* the far side expects and sends nothing more */
    bool dead;   /* swept at the end of the turn */
    bool is_held; /* the program has no `over` handler, and has yet to answer this served call */
    size_t expired_bytes;
    int64_t patience_ms; /* for which a handler that waits for this call keeps its messages in order */
    bool is_internal; /* the program does not know this call */
    bool is_sent;     /* its CALL has left, so a lost connection fails it */
    const char *flaw;  /* of its CALL or of an item, for which the next poll fails it */
    bool limits_silence; /* each message of its streams renews the deadline */
    bool is_orphan;    /* its session has ended */
    bool windowed;
    bool is_cast; /* an at-least-once cast, whose answer only reports that it is handled */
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

/* A registration at one node. */
typedef struct {
    enum { ABSENT, SUBSCRIBED, CONFIRMED, DRAINING, ENDED } state;
    queue kept; /* incoming messages that wait for the end of the older legs, or of a handler */
    uint64_t unreported; /* the sequence number of the last begun event of a group, until its HANDLED is queued */
} leg;

/* The highest stamp among the first attempts of one publisher and partition key. */
typedef struct {
    uint64_t key, stamp;
} newest_stamp;

typedef struct {
    uint64_t *recent, *older;
    newest_stamp *newest;
    size_t count; /* in `recent` */
} stamps;

/* The unlogged drops for one target. */
typedef struct {
    char what[TARGET_CHARACTERS_MAX + 32];
    const char *reason;
    uint64_t count;
} drop;

/* A subscription or a service: made again at each new node. */
typedef struct registration {
    struct registration *next;
    uint64_t id;
    int channel;
    char *to;
    mp_span body;
    bool service, takes_stream, is_in_group;
    int64_t due_at;    /* of the next SUBSCRIBE; NEVER once it is queued */
    bool was_accepted; /* by any node */
    bool is_inherited; /* from the parent process, and not yet repeated in this one */
    bool has_cycle;    /* a call has passed the casts that are kept now */
    bool has_gap;      /* before the next event */
    leg legs[SESSIONS_MAX];
    stamps stamps;
} registration;

struct fdn {
    void *context;
    long process_id; /* that owns the context */
    long parent_id;  /* whose registrations are inherited and not yet repeated, or 0 */
    fdn_handlers handlers;
    void *user;
    char *cluster, *name, *node;
    char **endpoints;
    size_t endpoint_count, seed_count; /* the program's endpoints come first, and then those of members */
    uint8_t own_key[KEY_SIZE], secret[KEY_SIZE], *node_keys; /* one behind the other */
    size_t node_key_count;                                   /* 0: no keys */
    size_t ways, way, tried; /* a way is an endpoint and a key that the node there may have */
    int64_t redial_at, pause, restart_until;
    bool awaits_restart; /* no node has answered since one stopped in good order */
    mp_span refusal; /* the most telling failure of this round of dialling */
    mp_span last_refusal; /* of the previous round, until a node accepts the client */
    session sessions[SESSIONS_MAX];
    uint64_t oldest, newest; /* numbers of sessions */
    bool seeks_candidate;
    uint64_t learning_call, members_call; /* the ids of the requests for the members after a WELCOME, and for a move */
    lost_connection lost[CHANNELS];
    bool deaf[CHANNELS];
    call_state *calls;
    call_state *expired, *last_expired; /* dead calls that the program may still answer, the oldest first */
    size_t expired_bytes;
    bool has_over_handler;
    registration *registrations;
    uint64_t last_id, last_epoch, monitors;
    int64_t polled_at;
    int64_t read_until;   /* the messages that arrived before this time have been read */
    int64_t behind_since; /* the first poll since then that left messages unread, or 0 */
    int poll_depth;  /* above 0 inside a handler */
    const handler_run *running; /* the innermost handler */
    int64_t keeps_order_until;  /* the innermost poll lets no cast or event re-enter a handler before this time */
    bool has_reported_reentry;
    uint64_t kept_delivered;    /* a total */
    bool has_losses; /* of casts or events, since the last `fdn_flush` */
    bool has_kept;   /* whether a leg may have kept messages */
    bool has_due_kept; /* whether their turn has ended before they were delivered */
    bool is_draining, is_closing;
    char last_report[512];
    drop drops[DROP_TARGETS_MAX + 2]; /* with the further targets of casts, and of events */
    size_t drop_count;
    int64_t drops_due_at;
};

/* values.c */
int64_t now_ms(void);
uint64_t chance(void);
char *text_copy(const char *text, size_t size);
mp_span text_span(const char *text);
bool equals(mp_span one, mp_span other);
bool is_systems(mp_span name); /* whether it begins with "fdn." */
bool is_at_least_once(const envelope *heard);
uint64_t sequence_of(const envelope *event); /* 0 unless the node waits for its HANDLED */
void release(mp_span *span);
int channel_of(const char *name);
/* The body of an ERROR; ends with `release`. */
mp_span failure_body(const char *code, mp_span message, const char *hint, bool retryable);
mp_span message_of(mp_span failure);
bool is_final(mp_span failure); /* false for an empty span, and for a retryable failure */
/* Writes a line to standard error, unless it repeats the previous line. */
void report(fdn *client, const char *what, mp_span why);
/* Two unsigned totals of an array, from its element `from` on. */
bool read_pair(mp_span array, uint32_t from, uint64_t pair[2]);
void raise_totals(uint64_t held[2], const uint64_t heard[2]);
bool within(const uint64_t used[2], const uint64_t allowed[2]);

/* connection.c: one connection, its handshake, its credit and what waits to be sent on it */
void dial(connection *to, const char *endpoint, size_t size);
void shut(connection *gone); /* keeps the unsent calls, casts and events for the next node */
void say_bye(session *to, const char *code); /* `code` may be NULL */
outgoing *copy_of(envelope original);
void forget(outgoing *entry);
void push(queue *behind, outgoing *entry);
outgoing *shift(queue *from);
void prepend(queue *to, queue *from);
void discard(fdn *client, queue *line, const char *reason); /* empties the queue, and counts the lost casts and events */
bool is_post(const outgoing *entry);
void enqueue(connection *to, envelope sent, fdn_call *call, int64_t deadline_at);
bool transmit(connection *to, const outgoing *entry); /* false when ZeroMQ does not take it now */
bool may_send_waiting(const connection *to);
void pump(connection *to);
void limit_unread(connection *of);
bool receive(connection *from, int frames_max, int64_t until); /* returns whether further envelopes may wait */
void set_batch_aside(connection *from); /* a nested poll must read the rest of an open batch first */
void discard_unsent(connection *lost);
void watch(connection *watched);

/* checks.c: returns why the node would drop an envelope, as a literal, or NULL */
const char *flaw_of(const envelope *sent, uint64_t body_bytes_max);

/* flows.c: flow control for each receiver */
bool is_limited(const connection *of, mp_span target);
bool must_be_held(const connection *of, const outgoing *entry);
void hold(connection *of, outgoing *entry);
void spend_allowance(connection *of, const outgoing *entry);
void return_held(connection *of); /* the held messages wait for credit again */
void lift_limits(connection *of);
bool has_barrier_before(const connection *of);
void on_barrier_change(connection *former);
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
call_state *new_call(connection *through, bool served, uint64_t id, mp_span to);
call_state *find_call(const connection *through, bool served, uint64_t id);
fdn_call *begin_call(connection *through, const fdn_request *request);
bool is_under_way(const call_state *call); /* whether one side waits for the other's answer */
/* `failure` is the body of an ERROR, or empty. */
void finish(call_state *call, mp_span failure);
void fail_with(call_state *call, const char *code, const char *message, bool retryable);
void cancel(call_state *call);
void leave(call_state *call, bool tell);
void renew(call_state *call); /* restarts the limit on a stream's silence */
void late(call_state *call);
void abort_call(call_state *call, const char *code, const char *message); /* tells both the node and the program */
void came(call_state *call, mp_span body, bool counted);
void sweep(fdn *client);
mp_span request_meta(const fdn_request *request, mp_writer *writer);

/* moves.c: open calls follow the client to its next node */
bool awaits_moving_calls(const connection *of); /* whether a former node's calls need this connection */
void name_next_connection(fdn *client);
bool may_get_calls(const session *of); /* whether a former node may still move a call to this session */
void on_marker(connection *from, call_state *call, const envelope *marker);

/* wedges.c: a node whose event loop is blocked */
void see_to_wedge(fdn *client);
int64_t wedge_due_at(fdn *client);
void on_wedge_members(connection *from, mp_span members);

/* posts.c: casts and events */
void report_unconfirmed(connection *of, const char *why);

/* receipts.c: the pings that confirm messages */
void send_pings(connection *to);
int64_t receipt_due_at(const connection *of);
bool on_ping_answer(connection *from, const envelope *heard); /* false for any other envelope */
bool is_confirmed(const connection *of);                      /* whether a BYE would lose nothing */
void note_acknowledged_bytes(connection *of);                 /* as progress */

/* drops.c: the log of dropped messages. A `reason` is a literal. */
void count_drop(fdn *client, const envelope *dropped, const char *reason);
void flush_drops(fdn *client);

/* stamps.c: duplicates of events */
bool is_duplicate(stamps *seen, const envelope *event, bool is_in_group);
void forget_stamps(stamps *seen);

/* registrations.c: subscriptions and services */
registration *find_registration(fdn *client, uint64_t id);
registration *find_receiver(fdn *client, const envelope *heard);
void send_registrations(fdn *client); /* queues each SUBSCRIBE and UNSUBSCRIBE that is due */
void repeat_registrations(fdn *client);
bool has_registrations(const connection *at);
void end_registrations(fdn *client, session *at);
void inherit_registrations(fdn *client);
void adopt_registrations(fdn *client);
void on_registration_reply(connection *from, registration *made);
void on_registration_end(connection *from, registration *made);
/* With `is_awaited`, the registration's call tells the program of the failure. */
void on_registration_error(connection *from, registration *made, mp_span failure, bool is_awaited);
bool keep(connection *from, registration *made, const envelope *heard); /* false if its turn has come */
void keep_behind_call(connection *from, const envelope *heard); /* an END or CANCEL, whose CALL may be kept */
void deliver_kept(fdn *client);
void note_begun(connection *from, registration *made, const envelope *heard); /* precedes `deliver` */
bool is_second_copy(registration *made, const envelope *heard);
void drop_unreceived(connection *from, const envelope *heard);

/* sessions.c: the current node, the former ones, and the next */
session *session_at(fdn *client, uint64_t number);
session *current(fdn *client);
connection *connection_after(fdn *client, connection *last); /* from the oldest session to the candidate */
#define EACH_CONNECTION(each, client)                                                                                  \
    for (connection *each = connection_after(client, NULL); each; each = connection_after(client, each))
void use_endpoints(fdn *client, const char *const *endpoints);
void count_ways(fdn *client);
connection *next_to_dial(fdn *client);
void see_to_connections(fdn *client); /* dials what is wanted and not yet there */
void see_to_former_sessions(fdn *client);
void on_connected(session *reached);
bool may_move(fdn *client, const connection *from);
void move_on(fdn *client);
uint64_t request_members(connection *to); /* returns the call's id */
size_t learn_successors(fdn *client, mp_span members); /* returns their number, and turns to the way of one */
void on_draining(connection *from, mp_span body);
void on_members(connection *from, mp_span members);
bool is_leaving(session *of); /* whether only the confirmation and the BYE remain */
bool is_session_confirmed(const session *of);
void end_session(session *ended, const char *why); /* every end of a session passes here */
void leave_inherited_sessions(fdn *client);
void lose(connection *lost, const char *why);      /* leaves the node after the end of one connection */

/* fdn.c: the client as a whole */
fdn_handlers with_all(fdn_handlers given);
void see_to_fork(fdn *client); /* gives a forked child its own context and id; precedes each use of a socket or queue */
bool poll_inside(fdn *client, int fd, long timeout_ms, int64_t patience_ms); /* `fdn_poll` for the library */
void on_envelope(connection *from, const envelope *heard);
void deliver(connection *from, registration *made, const envelope *heard); /* a message that `keep` has let pass */

#endif
