/* The log of casts and events that the client has accepted and then drops, for which no caller waits.
 *
 * The first drop for each target is logged at once. Further drops for that target share one line in each interval. */
#include "inside.h"

#include <inttypes.h>
#include <stdio.h>
#include <string.h>

#define INTERVAL_MS 10000

static void write_line(const drop *line)
{
    if (line->count > 0)
        fprintf(stderr, "fdn: dropped %" PRIu64 " %s: %s\n", line->count, line->what, line->reason);
}

static drop *find_line(fdn *client, const char *what)
{
    for (size_t i = 0; i < client->drop_count; i++)
        if (strcmp(client->drops[i].what, what) == 0)
            return &client->drops[i];
    return NULL;
}

/* Keeps a line valid UTF-8, also for a target that is none. */
static void mask_unprintable(char *text)
{
    bool is_utf8 = utf8_characters(text_span(text)) >= 0;
    for (; *text; text++)
        if ((uint8_t)*text < ' ' || (!is_utf8 && (uint8_t)*text >= 0x80))
            *text = '?';
}

void count_drop(fdn *client, const envelope *dropped, const char *reason)
{
    drop fresh = {.count = 1, .reason = reason};
    const char *noun = dropped->kind == CAST ? "cast" : "event";
    int size = dropped->to.size < TARGET_CHARACTERS_MAX ? (int)dropped->to.size : TARGET_CHARACTERS_MAX;
    snprintf(fresh.what, sizeof fresh.what, "%s(s) for '%.*s'", noun, size, size ? (const char *)dropped->to.at : "");
    mask_unprintable(fresh.what);
    if (client->drop_count >= DROP_TARGETS_MAX && !find_line(client, fresh.what))
        snprintf(fresh.what, sizeof fresh.what, "%s(s) for further targets", noun);
    drop *line = find_line(client, fresh.what);
    if (line) {
        line->count++;
        line->reason = reason;
        return;
    }
    if (client->drop_count == 0)
        client->drops_due_at = now_ms() + INTERVAL_MS;
    write_line(&fresh);
    fresh.count = 0;
    client->drops[client->drop_count++] = fresh;
}

void flush_drops(fdn *client)
{
    for (size_t i = 0; i < client->drop_count; i++)
        write_line(&client->drops[i]);
    client->drop_count = 0;
    client->drops_due_at = NEVER;
}
