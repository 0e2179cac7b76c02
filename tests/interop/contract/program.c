/* The contract's program for the C library. stage.py describes its commands. */
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#include "fdn.h"

static fdn *client;
static fdn_call *begun;
static unsigned connections, default_ms;
static char verb[32];

static bool is(const char *wanted) { return strcmp(verb, wanted) == 0; }

static void on_connected(void *user, mp_span identity)
{
    (void)user, (void)identity;
    connections++;
}

static void relay(void *user, uint64_t id, fdn_call *served)
{
    static const uint8_t zero[] = {0};
    mp_span answer;
    (void)user, (void)id;
    fdn_call *call = fdn_begin(client, &(fdn_request){.to = "tenant", .body = {zero, 1}, .timeout_ms = default_ms});
    fdn_wait(call, &answer);
    fdn_reply(served, answer);
    fdn_done(call);
}

static void finish(fdn_call *call)
{
    mp_span value;
    fdn_taken taken;
    double result = 0;
    while ((taken = fdn_wait(call, &value)) == FDN_ITEM)
        result = is("stream") ? result + 1 : is("float") ? mp_peek(value).number : (double)mp_number(value, 0);
    mp_span code = mp_peek(mp_find(value, "code")).octets;
    if (taken == FDN_FAILED)
        printf("%.*s\n", (int)code.size, code.at);
    else
        printf("%g\n", result);
    fdn_done(call);
}

/* Returns the answer, or NULL if it has printed one. */
static const char *run(fdn_request request, unsigned number)
{
    static const uint8_t padding[1 << 16];
    if (is("call") || is("float") || is("stream") || is("finish")) {
        finish(is("finish") ? begun : fdn_begin(client, &request));
        return NULL;
    } else if (is("relay")) {
        fdn_done(fdn_serve(client, request.to, false, (mp_span){0}));
    } else if (is("begin")) {
        begun = fdn_begin(client, &request);
    } else if (is("publish")) {
        fdn_publish(client, request.to, request.body, (mp_span){0});
    } else if (is("flood")) {
        mp_writer body = {0};
        mp_bin(&body, (mp_span){padding, number});
        for (int count = 0; count < 1000; count++)
            fdn_cast(client, request.to, mp_written(&body), (mp_span){0});
        mp_free(&body);
    } else if (is("flush")) {
        return fdn_flush(client, default_ms) ? "ok" : "false";
    } else if (is("connections")) {
        printf("%u\n", connections);
        return NULL;
    } else if (is("block")) {
        puts("ok");
        getchar();
    } else {
        return "no function";
    }
    return "ok";
}

static void use_keys(const char *digits)
{
    uint8_t keys[96];
    for (size_t i = 0; i < sizeof keys; i++)
        sscanf(digits + 2 * i, "%2hhx", &keys[i]);
    fdn_use_keys(client, keys, keys + 32, keys + 64, 1);
}

int main(int count, char **words)
{
    char line[4096], name[512];
    unsigned number, timeout_ms;
    fdn_handlers handlers = {.connected = on_connected, .called = relay};
    (void)count;
    setvbuf(stdout, NULL, _IOLBF, 0);
    default_ms = (unsigned)atoi(words[1]);
    client = fdn_open(getenv("FDN_CLUSTER"), "shop", (const char *const *)words + 2, &handlers, NULL);
    if (getenv("KEYS"))
        use_keys(getenv("KEYS"));
    while (true) {
        while (!fdn_poll(client, STDIN_FILENO, -1))
            ;
        if (!fgets(line, sizeof line, stdin))
            break;
        for (char *command = strtok(line, ";"); command; command = strtok(NULL, ";")) {
            mp_writer body = {0};
            sscanf(command, "%31s %511s %u %u", verb, name, &number, &timeout_ms);
            mp_uint(&body, number);
            fdn_request request = {.to = name, .body = mp_written(&body), .window = {is("stream") ? 64 : 0, 1 << 20}};
            request.timeout_ms = timeout_ms ? timeout_ms : default_ms;
            const char *answer = run(request, number);
            if (answer)
                puts(answer);
            mp_free(&body);
        }
    }
    fdn_close(client);
}
