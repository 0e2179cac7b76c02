/* Finds the envelopes that a node would drop without an answer: sections 4.5 and 8 of docs/spec/0001-wire.md. */
#include "inside.h"

#include <string.h>

#define SUBJECT_CHARACTERS_MAX 256

/* Returns whether a span is empty, or holds exactly one value. Unlike `mp_skip`, it takes any depth. */
static bool is_one_value(mp_span span)
{
    if (span.size == 0)
        return true;
    mp_reader reader = mp_read(span);
    mp_head head;
    for (uint64_t left = 1; left > 0; left--) {
        if (!mp_next(&reader, &head))
            return false;
        left += head.type == MP_MAP ? 2 * (uint64_t)head.count : head.count;
    }
    return reader.at == reader.end;
}

/* Returns whether white space or a control character begins at an octet of valid UTF-8. */
static bool is_blank(const uint8_t *at)
{
    if (at[0] == 0xc2)
        return at[1] <= 0xa0;
    if ((at[0] & 0xf0) != 0xe0)
        return at[0] <= ' ' || at[0] == 0x7f;
    int point = (at[0] & 0x0f) << 12 | (at[1] & 0x3f) << 6 | (at[2] & 0x3f);
    return point == 0x1680 || (point >= 0x2000 && point <= 0x200a) || point == 0x2028 || point == 0x2029 ||
           point == 0x202f || point == 0x205f || point == 0x3000;
}

static bool is_users_subject(mp_span text)
{
    uint8_t before = '.';
    for (size_t i = 0; i < text.size; before = text.at[i++])
        if (text.at[i] == '*' || text.at[i] == '>' || (text.at[i] == '.' && before == '.') || is_blank(text.at + i))
            return false;
    bool is_systems = text.size >= 3 && memcmp(text.at, "fdn", 3) == 0 && (text.size == 3 || text.at[3] == '.');
    return before != '.' && !is_systems;
}

const char *flaw_of(const envelope *sent, uint64_t body_bytes_max)
{
    long characters = utf8_characters(sent->to);
    if (sent->body.size > body_bytes_max)
        return "the body exceeds the node's data.frame_bytes_max";
    if (characters < 0 || characters > TO_CHARACTERS_MAX)
        return "a name must be UTF-8 of at most 1024 characters";
    if (sent->kind == EVENT && (characters > SUBJECT_CHARACTERS_MAX || !is_users_subject(sent->to)))
        return "a subject is at most 256 characters of words joined by dots, without spaces, wildcards or a leading fdn";
    if (!is_one_value(sent->body) || !is_one_value(sent->meta))
        return "the body and the headers must each be one MessagePack value; check the counts of maps and arrays";
    return NULL;
}
