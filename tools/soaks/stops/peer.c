/* The C program of `soak stops`: peer NAME HOW ENDPOINT... peer.py describes the commands.
 *
 * One thread takes one step of each flow in turn. HAS_DRAIN says that the library has `fdn_drain`. */
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>
#include <unistd.h>

#include "fdn.h"

#define TIMEOUT_MS 20000
#define LONG_MS 1000
#define ITEMS 10 /* of one stream */
#define FLOWS_MAX 64
#define EACH_FLOW(each) for (flow *each = flows; each < flows + flow_count; each++)

/* One end of a flow. */
typedef struct {
    char name[64], verb[16];
    unsigned size, pace_ms, count, pause_ms, number;
    uint64_t offer_id;
    long due_ms;
    bool is_sending, is_ending, is_last;
    fdn_call *call; /* the sender's open call or stream, or the server's long call */
} flow;

static const char *program;
static fdn *client;
static flow flows[FLOWS_MAX];
static size_t flow_count;
static volatile sig_atomic_t is_stopping;

static bool is(const char *text, const char *other) { return strcmp(text, other) == 0; }
static bool is_request(const flow *of) { return is(of->verb, "call") || is(of->verb, "download"); }
static unsigned number_of(mp_span body) { return (unsigned)mp_number(mp_find(body, "number"), 0); }
static void on_signal(int number) { is_stopping = number; }

static void note(const char *word, const flow *of, unsigned number)
{
    printf("%s %s %s %u\n", program, word, of->name, number);
}

static long now_ms(void)
{
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return now.tv_sec * 1000 + now.tv_nsec / 1000000;
}

static mp_span message(const flow *of, unsigned number)
{
    static mp_writer buffer;
    uint8_t *data = mp_room(of->size);
    buffer.size = 0;
    mp_map(&buffer, 2);
    mp_str(&buffer, "number");
    mp_uint(&buffer, number);
    mp_str(&buffer, "data");
    mp_bin(&buffer, (mp_span){data, of->size});
    free(data);
    return mp_written(&buffer);
}

/* -- receiving */

static flow *offered_as(uint64_t id)
{
    flow *found = flows;
    while (found->offer_id != id)
        found++;
    return found;
}

static void on_event(void *user, uint64_t id, const fdn_event *event)
{
    (void)user;
    usleep(offered_as(id)->pause_ms * 1000);
    note("got", offered_as(id), number_of(event->body));
}

static void answer(const flow *of, fdn_call *call, unsigned number)
{
    note("got", of, number);
    fdn_reply(call, is(of->verb, "call") ? message(of, number) : (mp_span){0});
}

static void on_called(void *user, uint64_t id, fdn_call *call)
{
    flow *of = offered_as(id);
    unsigned number = number_of(call->body);
    (void)user;
    if (is(of->verb, "download")) {
        for (unsigned item = number; item < number + ITEMS; item++) {
            note("sent", of, item);
            fdn_item(call, message(of, item)); /* the items of one stream fit into any caller's window */
        }
        fdn_end(call);
    } else if (of->pause_ms >= LONG_MS) { /* `step` answers it, so that the other flows go on */
        note("began", of, number);
        of->call = call;
        of->number = number;
        of->due_ms = now_ms() + of->pause_ms;
    } else {
        usleep(of->pause_ms * 1000);
        answer(of, call, number);
    }
}

static void on_over(fdn_call *call)
{
    EACH_FLOW(each)
        if (each->offer_id && each->call == call)
            each->call = NULL;
}

static void offer(flow *of)
{
    mp_span reply;
    mp_writer options = {0};
    if (is(of->verb, "group")) {
        mp_map(&options, 1);
        mp_str(&options, "queue");
        mp_str(&options, "workers");
    }
    fdn_call *call = is(of->verb, "event") || is(of->verb, "group")
                         ? fdn_subscribe(client, of->name, mp_written(&options))
                         : fdn_serve(client, of->name, false, (mp_span){0});
    mp_free(&options);
    of->offer_id = call->id;
    if (fdn_wait(call, &reply) != FDN_ITEM)
        exit(1);
    fdn_done(call);
    printf("%s offered %s\n", program, of->name);
}

/* -- sending */

static void advance(flow *of)
{
    of->number += is(of->verb, "download") ? ITEMS : 1;
    of->due_ms = now_ms() + of->pace_ms;
}

static void send_one(flow *of)
{
    if (is_request(of)) {
        fdn_request request = {.to = of->name, .body = message(of, of->number), .timeout_ms = TIMEOUT_MS};
        if (is(of->verb, "download")) {
            request.window[0] = 256;
            request.window[1] = 1 << 20;
        }
        of->call = fdn_begin(client, &request);
    } else {
        (is(of->verb, "cast") ? fdn_cast : fdn_publish)(client, of->name, message(of, of->number), (mp_span){0});
        note("sent", of, of->number);
        advance(of);
    }
}

static bool take_reply(flow *of)
{
    mp_span reply;
    fdn_taken taken = fdn_take(of->call, &reply);
    if (taken == FDN_NOTHING)
        return false;
    if (taken == FDN_FAILED) {
        mp_span text = mp_peek(mp_find(reply, "message")).octets;
        printf("%s failed %s %u %.*s\n", program, of->name, of->number, (int)text.size, text.at);
    } else if (is(of->verb, "call")) {
        note("answered", of, number_of(reply));
        note("sent", of, of->number);
    } else if (taken == FDN_ITEM) {
        note("got", of, number_of(reply));
        return true;
    }
    fdn_done(of->call);
    of->call = NULL;
    advance(of);
    return true;
}

/* Takes one step of a flow, and returns whether the flow has moved. */
static bool step(flow *of)
{
    if (now_ms() < of->due_ms || !(of->is_sending || of->call))
        return false;
    if (of->offer_id) {
        fdn_call *call = of->call;
        of->call = NULL;
        answer(of, call, of->number);
    } else if (of->call) {
        return take_reply(of);
    } else if (of->count ? of->number < of->count : !of->is_ending) {
        send_one(of);
    } else {
        of->is_sending = false;
        printf("%s done %s\n", program, of->name);
    }
    return true;
}

/* -- the program */

static void obey(void)
{
    char line[256], command[16];
    flow read = {0};
    if (!fgets(line, sizeof line, stdin))
        exit(1); /* the stage has gone */
    sscanf(line, "%15s %63s %15s %*s %u %u %u %u", command, read.name, read.verb, &read.size, &read.pace_ms, &read.count,
           &read.pause_ms);
    if (is(command, "stop")) {
        is_stopping = true;
    } else if (is(command, "end")) {
        EACH_FLOW(each)
            each->is_ending = true;
    } else {
        read.is_sending = is(command, "send");
        read.is_last = is(command, "last");
        flows[flow_count++] = read;
        if (is(command, "offer"))
            offer(&flows[flow_count - 1]);
    }
}

static void turn(void)
{
    static bool has_moved;
    if (fdn_poll(client, STDIN_FILENO, has_moved ? 0 : 5))
        obey();
    has_moved = false;
    EACH_FLOW(each)
        has_moved |= step(each);
}

static void finish(flow *of)
{
    of->is_ending = true;
    while (of->is_sending || of->call)
        turn();
}

int main(int word_count, char **words)
{
    fdn_handlers handlers = {.event = on_event, .called = on_called, .over = on_over};
    (void)word_count;
    program = words[1];
    setvbuf(stdin, NULL, _IONBF, 0); /* `fdn_poll` must see every unread command */
    setvbuf(stdout, NULL, _IOLBF, 0);
    signal(is(words[2], "ctrl_c") ? SIGINT : SIGTERM, on_signal);
    client = fdn_open("fdn", program, (const char *const *)words + 3, &handlers, NULL);
    printf("%s ready\n", program);
    while (!is_stopping)
        turn();
    EACH_FLOW(each)
        if (is_request(each))
            finish(each);
    EACH_FLOW(each)
        if (each->is_last) {
            each->is_sending = true;
            while (each->number < each->count)
                turn();
        }
#ifdef HAS_DRAIN
    if (flows->offer_id)
        fdn_drain(client);
#else
    EACH_FLOW(each)
        if (each->offer_id)
            fdn_withdraw(client, each->offer_id);
#endif
    fdn_close(client);
    return 0;
}
