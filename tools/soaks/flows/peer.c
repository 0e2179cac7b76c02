/* The C process of `soak flows`: peer ENDPOINT... peer.py describes the commands.
 *
 * One thread takes one step of each flow in turn. A slow or hung handler blocks that thread. */
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>
#include <unistd.h>

#include "fdn.h"

#define LARGE 6000000
#define PERIOD 251
#define MARK 1000000
#define TIMEOUT_MS 120000
#define IMPATIENT_MS 3
#define PAUSE_US 200000
#define FLOWS_MAX 128

/* One end of a flow. `mode` is the handler's kind at the server, and the flow's role at the caller. */
typedef struct {
    char name[32], verb[16], mode[16], *steps;
    unsigned pace_ms, number;
    uint64_t offer_id;
    long due_ms;
    bool is_server, is_running, has_ended_items;
    fdn_call *call; /* the open call or stream */
} flow;

static fdn *client;
static flow flows[FLOWS_MAX];
static size_t flow_count;
static uint8_t pattern[LARGE + PERIOD];
static mp_writer buffer; /* every message is written into it */

static bool is(const char *text, const char *other) { return strcmp(text, other) == 0; }
static bool is_over(void) { return access("over", F_OK) == 0; }
static size_t size_of(char step) { return strchr("sS", step) ? 10 : strchr("mM", step) ? 100000 : LARGE; }
static uint64_t field(mp_span message, const char *key) { return mp_number(mp_find(message, key), 0); }

static long now_ms(void)
{
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return now.tv_sec * 1000 + now.tv_nsec / 1000000;
}

static mp_span message(uint64_t number, size_t size, bool is_call)
{
    buffer.size = 0;
    mp_map(&buffer, 4);
    mp_str(&buffer, "number");
    mp_uint(&buffer, number);
    mp_str(&buffer, "size");
    mp_uint(&buffer, size);
    mp_str(&buffer, "is_call");
    mp_bool(&buffer, is_call);
    mp_str(&buffer, "data");
    mp_bin(&buffer, (mp_span){pattern + number % PERIOD, size});
    return mp_written(&buffer);
}

static void spoil(void) { buffer.at[buffer.size - 1] = 255; }

static int is_intact(mp_span body)
{
    mp_head data = mp_peek(mp_find(body, "data"));
    size_t size = field(body, "size");
    if (data.type == MP_EXT ? data.octets.size < size : data.octets.size != size)
        return 0;
    const uint8_t *bytes = data.octets.at + data.octets.size - size; /* an array's bytes end its extension */
    return memcmp(bytes, pattern + field(body, "number") % PERIOD, size) == 0;
}

static void handle(flow *of, mp_span body, long missed)
{
    printf("got %s %lu %d 1 %ld\n", of->name, (unsigned long)field(body, "number"), is_intact(body), missed);
    if (is(of->mode, "slow") && !is_over())
        usleep(PAUSE_US);
    while (is(of->mode, "hung") && !is_over())
        usleep(PAUSE_US);
}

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
    handle(offered_as(id), event->body, (long)event->missed);
}

static void on_called(void *user, uint64_t id, fdn_call *call)
{
    flow *of = offered_as(id);
    (void)user;
    if (is(of->verb, "cast")) {
        bool is_call = call->wants_answer;
        handle(of, call->body, 0);
        fdn_reply(call, is_call ? message(field(call->body, "number"), field(call->body, "size"), false) : (mp_span){0});
    } else {
        call->user = of;
        of->call = call;
        of->is_running = true;
    }
}

static void on_over(fdn_call *call)
{
    flow *of = call->user;
    if (of && is(of->verb, "upload"))
        printf("end %s aborted\n", of->name);
    if (of)
        of->is_running = false;
}

/* The library reports a lost node here, and not by an event's `missed`. */
static void on_lost(void *user, const char *why)
{
    (void)user;
    fprintf(stderr, "%s\n", why);
    for (flow *each = flows; each < flows + flow_count; each++)
        if (each->is_server)
            printf("gap %s\n", each->name);
}

/* Returns the next step, or 0 at the flow's end. */
static char next_step(const flow *of)
{
    return (of->pace_ms || is(of->mode, "flood")) && is_over() ? 0 : of->steps[of->number];
}

static void advance(flow *of)
{
    spoil();
    of->number++;
    of->due_ms = now_ms() + of->pace_ms;
}

static void stop(flow *of)
{
    of->is_running = false;
    if (of->is_server)
        return;
    if (of->call)
        fdn_done(of->call);
    printf("done %s\n", of->name);
}

static void post(const char *verb, const char *name, mp_span body)
{
    (is(verb, "cast") ? fdn_cast : fdn_publish)(client, name, body, (mp_span){0});
}

static void print_failure(const flow *of, mp_span failure)
{
    mp_span code = mp_peek(mp_find(failure, "code")).octets;
    printf("failed %s %u %.*s\n", of->name, of->number, (int)code.size, code.at);
}

/* Each of these three functions takes one step, and returns whether the flow has moved. */

static bool send_message(flow *of)
{
    char step = next_step(of);
    mp_span reply;
    if (of->call) {
        fdn_taken taken = fdn_take(of->call, &reply);
        if (taken == FDN_NOTHING)
            return false;
        if (taken == FDN_ITEM)
            printf("reply %s %u %d\nsent %s %u\n", of->name, of->number,
                   is_intact(reply) && field(reply, "number") == of->number, of->name, of->number);
        else
            print_failure(of, reply);
        fdn_done(of->call);
        of->call = NULL;
        advance(of);
    } else if (!step) {
        stop(of);
    } else if (strchr("SMLt", step)) {
        fdn_request request = {.to = of->name, .body = message(of->number, size_of(step), true)};
        request.timeout_ms = step == 't' ? IMPATIENT_MS : TIMEOUT_MS;
        of->call = fdn_begin(client, &request);
        spoil();
    } else {
        post(of->verb, of->name, message(of->number, size_of(step), false));
        printf("sent %s %u\n", of->name, of->number);
        advance(of);
    }
    return true;
}

static bool send_item(flow *of)
{
    char step = next_step(of);
    mp_span answer;
    if (!of->is_server && fdn_take(of->call, &answer) != FDN_NOTHING) {
        stop(of);
    } else if (of->has_ended_items) {
        return false;
    } else if (step && step != '!') {
        if (!fdn_item(of->call, message(of->number, size_of(step), false)))
            return false;
        printf("sent %s %u\n", of->name, of->number);
        advance(of);
    } else {
        if (step) {
            fdn_fail(of->call, "planted", "a planted error", NULL);
        } else {
            printf("closed %s\n", of->name);
            fdn_end(of->call);
        }
        of->has_ended_items = true;
        of->is_running = !of->is_server;
    }
    return true;
}

static bool read_item(flow *of)
{
    mp_span item;
    fdn_taken taken = fdn_take(of->call, &item);
    if (taken == FDN_ITEM) {
        handle(of, item, 0);
    } else if (taken != FDN_NOTHING) {
        printf("end %s %s\n", of->name, taken == FDN_END ? "whole" : "aborted");
        if (of->is_server)
            fdn_reply(of->call, (mp_span){0});
        stop(of);
    }
    return taken != FDN_NOTHING;
}

static void offer(flow *of)
{
    mp_span answer, none = {0};
    fdn_call *call = is(of->verb, "publish") ? fdn_subscribe(client, of->name, none)
                                             : fdn_serve(client, of->name, is(of->verb, "upload"), none);
    of->offer_id = call->id;
    of->is_server = true;
    if (fdn_wait(call, &answer) != FDN_ITEM)
        exit(1);
    fdn_done(call);
    puts("ok offer");
}

static void begin(flow *of)
{
    fdn_request request = {.to = of->name, .timeout_ms = TIMEOUT_MS, .request_stream = is(of->verb, "upload")};
    if (is(of->verb, "download")) {
        request.window[0] = 256;
        request.window[1] = 1 << 20;
    }
    if (request.request_stream || request.window[0])
        of->call = fdn_begin(client, &request);
    of->is_running = true;
}

static void obey(void)
{
    char *line = NULL, command[16];
    size_t room = 0;
    flow read = {0};
    if (getline(&line, &room, stdin) < 0)
        exit(0); /* the driver has gone */
    sscanf(line, "%15s %31s %15s %*s %15s %u %ms", command, read.name, read.verb, read.mode, &read.pace_ms, &read.steps);
    free(line);
    if (is(command, "mark")) {
        post(read.verb, read.name, message(MARK, size_of('s'), false));
    } else if (is(command, "flush")) {
        puts(fdn_flush(client, TIMEOUT_MS) ? "ok flush" : "told the flush has failed\nok flush");
    } else {
        flows[flow_count] = read;
        (is(command, "offer") ? offer : begin)(&flows[flow_count++]);
    }
}

int main(int word_count, char **words)
{
    fdn_handlers handlers = {.event = on_event, .called = on_called, .over = on_over, .lost = on_lost};
    (void)word_count;
    setvbuf(stdin, NULL, _IONBF, 0); /* `fdn_poll` must see every unread command */
    setvbuf(stdout, NULL, _IOLBF, 0);
    for (size_t index = 0; index < sizeof pattern; index++)
        pattern[index] = (uint8_t)(index % PERIOD);
    client = fdn_open("fdn", "c", (const char *const *)words + 1, &handlers, NULL);
    puts("ready");
    for (bool has_moved = false;;) {
        if (fdn_poll(client, STDIN_FILENO, has_moved ? 0 : 10))
            obey();
        has_moved = false;
        for (flow *each = flows; each < flows + flow_count; each++) {
            if (!each->is_running || now_ms() < each->due_ms)
                continue;
            if (is(each->verb, "cast") || is(each->verb, "publish"))
                has_moved |= send_message(each);
            else
                has_moved |= is(each->verb, "upload") == each->is_server ? read_item(each) : send_item(each);
        }
    }
}
