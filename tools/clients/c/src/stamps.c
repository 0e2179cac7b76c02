/* Recognises the second copy of an event that has reached a subscription twice: sections 4.8 and 6.4 of
 * docs/spec/0001-wire.md. Two hash tables hold the fingerprints of the recent events, and of those before. */
#include "inside.h"

#include <stdlib.h>

#define STAMPS_MAX (2 * 65536) /* in each table; an event has up to two */
#define SLOTS (2 * STAMPS_MAX)
#define KEYS_MAX 65536 /* a key replaces another one in its slot, which then forgets its order */

/* FNV-1a of the origin or the dedup id, plus the stamp. 0 marks a free slot. */
static uint64_t fingerprint(mp_span origin, uint64_t stamp)
{
    uint64_t hash = UINT64_C(0xcbf29ce484222325);
    for (size_t i = 0; i < origin.size; i++)
        hash = (hash ^ origin.at[i]) * UINT64_C(0x100000001b3);
    return hash + stamp ? hash + stamp : 1;
}

/* Returns the slot that has the fingerprint, or the free slot for it. */
static uint64_t *slot_of(uint64_t *table, uint64_t wanted)
{
    size_t at = (size_t)(wanted * UINT64_C(0x9e3779b97f4a7c15) >> 32) % SLOTS;
    while (table[at] != 0 && table[at] != wanted)
        at = (at + 1) % SLOTS;
    return &table[at];
}

void forget_stamps(stamps *seen)
{
    free(seen->recent);
    free(seen->older);
    free(seen->newest);
    *seen = (stamps){0};
}

/* Remembers a fingerprint, and returns whether it was known. */
static bool has_seen(stamps *seen, uint64_t wanted)
{
    if (seen->recent == NULL || seen->count == STAMPS_MAX) {
        free(seen->older);
        seen->older = seen->recent;
        seen->recent = mp_room(SLOTS * sizeof *seen->recent);
        seen->count = 0;
    }
    uint64_t *slot = slot_of(seen->recent, wanted);
    if (*slot != 0 || (seen->older && *slot_of(seen->older, wanted) != 0))
        return true;
    *slot = wanted;
    seen->count++;
    return false;
}

/* Returns whether a newer event of the key precedes a repetition, which is then older than the subscription. */
static bool is_outdated(stamps *seen, uint64_t key, uint64_t stamp, bool is_repetition)
{
    if (seen->newest == NULL)
        seen->newest = mp_room(KEYS_MAX * sizeof *seen->newest);
    newest_stamp *slot = &seen->newest[(key >> 32) % KEYS_MAX];
    bool is_older = slot->key == key && stamp <= slot->stamp;
    if (!is_older && !is_repetition)
        *slot = (newest_stamp){key, stamp};
    return is_older && is_repetition;
}

/* An event that a client has published has that client's origin and stamp too. */
static bool has_seen_term(stamps *seen, mp_span term)
{
    mp_reader reader = mp_read(term);
    mp_head array;
    mp_span origin, stamp, key, repetition;
    if (!mp_next(&reader, &array) || array.type != MP_ARRAY || !mp_skip(&reader, &origin) || !mp_skip(&reader, &stamp))
        return false;
    if (has_seen(seen, fingerprint(origin, mp_number(stamp, 0))))
        return true;
    if (!mp_skip(&reader, &key) || !mp_skip(&reader, &repetition) || mp_peek(key).octets.size == 0)
        return false;
    uint64_t series = fingerprint(key, fingerprint(origin, 0)) * UINT64_C(0x9e3779b97f4a7c15);
    return is_outdated(seen, series, mp_number(stamp, 0), mp_peek(repetition).truth);
}

/* Each event reaches one member of a group. So a group gets an event twice only if that event was given back. */
bool is_duplicate(stamps *seen, const envelope *event, bool is_in_group)
{
    mp_span stamp = mp_find_integer(event->meta, is_in_group ? META_DEDUP_ID : META_STAMP);
    mp_span term = is_in_group ? (mp_span){0} : mp_find_integer(event->meta, META_TERM);
    if (term.size > 0 && has_seen_term(seen, term))
        return true;
    if (stamp.size == 0)
        return false;
    mp_span origin = mp_find_integer(event->meta, META_ORIGIN);
    return has_seen(seen, is_in_group ? fingerprint(stamp, 0) : fingerprint(origin, mp_number(stamp, 0)));
}
