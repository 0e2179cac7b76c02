/* A program that never polls. ../README.md describes its commands. */
#include <stdio.h>
#include <string.h>

#include "fdn.h"

static bool call(fdn *client, const char *to, mp_span body)
{
    mp_span answer;
    fdn_call *begun = fdn_begin(client, &(fdn_request){.to = to, .body = body});
    bool is_answered = fdn_wait(begun, &answer) == FDN_ITEM;
    fdn_done(begun);
    return is_answered;
}

int main(int word_count, char **words)
{
    fdn *client = fdn_open("test", "program", (const char *const *)words + 1, &(fdn_handlers){0}, NULL);
    char verb[16], to[256];
    unsigned count;
    (void)word_count;
    while (scanf("%15s %255s %u", verb, to, &count) == 3) {
        bool is_ok = true;
        for (unsigned number = 0; is_ok && number < count; number++) {
            mp_writer body = {0};
            mp_uint(&body, number);
            if (strcmp(verb, "call") == 0)
                is_ok = call(client, to, mp_written(&body));
            else if (strcmp(verb, "publish") == 0)
                fdn_publish(client, to, mp_written(&body), (mp_span){0});
            else if (strcmp(verb, "cast") == 0)
                fdn_cast(client, to, mp_written(&body), (mp_span){0});
            else
                is_ok = fdn_flush(client, 0);
            mp_free(&body);
        }
        puts(is_ok ? "ok" : "failed");
        fflush(stdout);
    }
    fdn_close(client);
}
