/* Handlers that wait, late answers and forks. Takes a case and an endpoint, and exits with 0 if the case holds. */
#include <assert.h>
#include <string.h>
#include <sys/wait.h>
#include <unistd.h>

#include "fdn.h"

#define BURST 3000
#define PATIENCE_MS 100000

static const mp_span NONE;
static fdn *client;
static const char *mode;
static uint64_t applied;
static fdn_call *held;
static bool is_child;

static bool is(const char *wanted) { return strcmp(mode, wanted) == 0; }

static void await(fdn_call *call)
{
    mp_span answer;
    assert(fdn_wait(call, &answer) == FDN_ITEM);
    fdn_done(call);
}

static fdn_call *begin(const char *to) { return fdn_begin(client, &(fdn_request){.to = to, .timeout_ms = PATIENCE_MS}); }

static void send_numbers(void (*send)(fdn *, const char *, mp_span, mp_span), uint64_t count)
{
    for (uint64_t number = 0; number < count; number++) {
        mp_writer body = {0};
        mp_uint(&body, number);
        send(client, mode, mp_written(&body), NONE);
        mp_free(&body);
    }
}

static void apply(mp_span body)
{
    await(begin(is("cycle") ? mode : "fdn.node.ping"));
    assert(is("calls") || mp_number(body, BURST) == applied);
    applied++;
}

/* The handler of the first event waits for the second one. */
static void await_next_event(void)
{
    mp_span answer;
    while (applied < 2) {
        if (!is("wait")) {
            fdn_poll(client, -1, is("spin") ? 0 : -1);
            continue;
        }
        fdn_call *call = fdn_begin(client, &(fdn_request){.to = "fdn.node.ping", .timeout_ms = 200});
        fdn_wait(call, &answer);
        fdn_done(call);
    }
}

static void on_event(void *user, uint64_t id, const fdn_event *event)
{
    (void)user, (void)id;
    if (is("events"))
        apply(event->body);
    else if (applied++ == 0)
        await_next_event();
}

static void on_called(void *user, uint64_t id, fdn_call *call)
{
    (void)user, (void)id;
    if (is("late") || is("open")) {
        held = call;
        return;
    }
    if (is("helper") || is("server")) {
        assert(is("server") || !is_child);
        applied++;
        fdn_reply(call, NONE);
        return;
    }
    if (!is("cycle") || !call->wants_answer)
        apply(call->body);
    fdn_reply(call, NONE);
}

static void answer_late(void)
{
    fdn_call *first = begin(mode);
    while (!held)
        fdn_poll(client, -1, -1);
    fdn_call *cancelled = held;
    mp_span item;
    fdn_done(first);
    assert(fdn_wait(cancelled, &item) == FDN_FAILED);
    await(begin("fdn.node.ping"));
    fdn_reply(cancelled, cancelled->body);
}

static void use_after_fork(void)
{
    int status;
    await(begin("fdn.node.ping"));
    if (fork() == 0) {
        alarm(PATIENCE_MS / 1000);
        fdn_publish(client, mode, NONE, NONE);
        await(begin("fdn.node.ping"));
        assert(fdn_flush(client, 0));
        fdn_close(client);
        _exit(0);
    }
    assert(wait(&status) > 0 && status == 0);
    await(begin("fdn.node.ping"));
}

/* The parent calls its own service while a child calls, or serves too. A second child only closes. */
static void share_with_child(void)
{
    int status;
    if (fork() == 0) {
        is_child = true;
        alarm(PATIENCE_MS / 1000);
        for (int count = 0; count < 200 && is("helper"); count++)
            await(begin("fdn.node.ping"));
        while (is("server") && applied == 0)
            fdn_poll(client, -1, -1);
        await(begin("fdn.node.ping"));
        fdn_close(client);
        _exit(0);
    }
    mp_span answer;
    while (waitpid(-1, &status, WNOHANG) == 0) {
        fdn_call *call = begin(mode);
        assert(fdn_wait(call, &answer) == FDN_ITEM || is("server"));
        fdn_done(call);
    }
    assert(status == 0);
    if (fork() == 0) {
        fdn_close(client);
        _exit(0);
    }
    assert(wait(&status) > 0 && status == 0);
    await(begin(mode));
}

int main(int count, char **words)
{
    (void)count;
    alarm(PATIENCE_MS / 1000);
    mode = words[1];
    fdn_handlers handlers = {.event = on_event, .called = on_called};
    client = fdn_open("test", "waits", (const char *const *)words + 2, &handlers, NULL);
    bool awaits_event = is("poll") || is("spin") || is("open") || is("wait");
    bool has_events = is("events") || awaits_event;
    uint64_t wanted = awaits_event ? 2 : is("cycle") ? 200 : is("calls") ? 400 : BURST;
    if (is("open")) { /* a call that stays unanswered */
        await(fdn_serve(client, mode, false, NONE));
        fdn_begin(client, &(fdn_request){.to = mode, .timeout_ms = 10 * PATIENCE_MS});
    }
    if (!is("fork"))
        await(has_events ? fdn_subscribe(client, mode, NONE) : fdn_serve(client, mode, false, NONE));
    if (is("late") || is("fork")) {
        (is("late") ? answer_late : use_after_fork)();
        wanted = 0;
    } else if (is("helper") || is("server")) {
        share_with_child();
        wanted = 0;
    } else if (is("calls")) {
        for (uint64_t number = 0; number < wanted; number++)
            begin(mode);
    } else {
        send_numbers(has_events ? fdn_publish : fdn_cast, wanted);
    }
    while (applied < wanted)
        fdn_poll(client, -1, -1);
    fdn_close(client);
}
