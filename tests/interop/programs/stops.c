/* A program that stops in good order. ../test_stops.py describes its arguments. */
#include <poll.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#include "fdn.h"

static const char *role, *name;
static unsigned size, count, pause_ms;

static bool is(const char *wanted) { return strcmp(role, wanted) == 0; }

/* The number is the first element of a message, or of the payload of a durable event, or a task's argument. */
static void handle(mp_span body)
{
    if (is("work"))
        body = mp_find(mp_find(body, "kwargs"), "message");
    mp_reader reader = mp_read(is("consume") ? mp_find(body, "payload") : body);
    mp_head head;
    mp_next(&reader, &head);
    mp_next(&reader, &head);
    usleep(pause_ms * 1000);
    printf("%u\n", (unsigned)head.integer);
}

static void on_connected(void *user, mp_span identity)
{
    static unsigned connections;
    (void)user, (void)identity;
    if (++connections > 1)
        puts("moved");
}

static void on_event(void *user, uint64_t id, const fdn_event *event)
{
    (void)user, (void)id;
    handle(event->body);
}

static void on_called(void *user, uint64_t id, fdn_call *call)
{
    (void)user, (void)id;
    handle(call->body);
    fdn_reply(call, (mp_span){0});
}

static void receive(fdn *client)
{
    char text[256];
    mp_writer options = {0};
    mp_span answer;
    if (is("group") || is("consume")) {
        mp_map(&options, 1);
        mp_str(&options, is("group") ? "queue" : "pattern");
        mp_str(&options, name);
    }
    snprintf(text, sizeof text, "%s%s", is("work") ? "fdn.task." : is("consume") ? "fdn.durable." : "", name);
    fdn_call *call = is("subscribe") || is("group") ? fdn_subscribe(client, name, mp_written(&options))
                                                    : fdn_serve(client, text, false, mp_written(&options));
    mp_free(&options);
    if (fdn_wait(call, &answer) != FDN_ITEM)
        exit(1);
    fdn_done(call);
    puts("ready");
    while (!fdn_poll(client, STDIN_FILENO, -1))
        ;
    if (fgets(text, sizeof text, stdin) && strcmp(text, "drain\n") == 0 && !fdn_drain(client))
        exit(1);
}

/* It sleeps outside the library, as a sensor does. */
static void send(fdn *client)
{
    uint8_t *padding = mp_room(size + 1);
    struct pollfd input = {.fd = STDIN_FILENO, .events = POLLIN};
    puts("ready");
    for (unsigned number = 0; count ? number < count : poll(&input, 1, (int)pause_ms) == 0; number++) {
        mp_writer body = {0};
        mp_span answer;
        mp_array(&body, 2);
        mp_uint(&body, number);
        mp_bin(&body, (mp_span){padding, size});
        if (is("call")) {
            fdn_call *call = fdn_begin(client, &(fdn_request){.to = name, .body = mp_written(&body), .timeout_ms = 60000});
            if (fdn_wait(call, &answer) != FDN_ITEM)
                fprintf(stderr, "a call has failed: %.*s\n", (int)answer.size, answer.at);
            fdn_done(call);
        } else {
            (is("cast") ? fdn_cast : fdn_publish)(client, name, mp_written(&body), (mp_span){0});
        }
        mp_free(&body);
        printf("%u\n", number);
    }
    free(padding);
}

int main(int word_count, char **words)
{
    (void)word_count;
    role = words[1];
    name = words[2];
    size = (unsigned)atoi(words[3]);
    count = (unsigned)atoi(words[4]);
    pause_ms = (unsigned)atoi(words[5]);
    setvbuf(stdout, NULL, _IOLBF, 0);
    fdn_handlers handlers = {.connected = on_connected, .event = on_event, .called = on_called};
    fdn *client = fdn_open("test", "stops", (const char *const *)words + 7, &handlers, NULL);
    (is("call") || is("cast") || is("publish") ? send : receive)(client);
    fdn_close(client);
}
