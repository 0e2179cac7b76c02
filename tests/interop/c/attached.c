/* Large payloads beside the batch: section 4.10 of docs/spec/0001-wire.md. */
#include "inside.h"

#include <string.h>

enum { EXT_BUFFER = 1, EXT_ARRAY = 2, EXT_BODY = 3 };

/* The attachment of this number, once: what is named a million times must not fill our memory. */
static bool take(attachments *held, uint64_t index, mp_span *part)
{
    if (index >= held->count || held->parts[index].at == NULL)
        return false;
    *part = held->parts[index];
    held->parts[index].at = NULL;
    return true;
}

static uint64_t index_of(mp_span data)
{
    return data.size == 2 ? (uint64_t)(data.at[0] << 8 | data.at[1]) : UINT64_MAX;
}

/* An array of numbers [dtype, shape, order, data], whose data is beside it: the same with the data inside. */
static bool put_array_back(mp_span data, attachments *held, mp_writer *writer)
{
    mp_reader reader = mp_read(data);
    mp_head head;
    mp_span fields[3], part;
    if (!mp_next(&reader, &head) || head.type != MP_ARRAY || head.count != 4)
        return false;
    for (int i = 0; i < 3; i++)
        if (!mp_skip(&reader, &fields[i]))
            return false;
    if (!mp_next(&reader, &head) || head.type != MP_INT || !take(held, head.integer, &part))
        return false;
    mp_writer inside = {0};
    mp_array(&inside, 4);
    for (int i = 0; i < 3; i++)
        mp_raw(&inside, fields[i]);
    mp_bin(&inside, part);
    mp_ext(writer, EXT_ARRAY, mp_written(&inside));
    mp_free(&inside);
    return true;
}

static bool has_inside(mp_span data)
{
    mp_reader reader = mp_read(data);
    mp_head head;
    mp_span field;
    if (!mp_next(&reader, &head))
        return true;
    for (int i = 0; i < 4; i++)
        if (!mp_skip(&reader, &field))
            return true; /* no array that we know: it stays as it is */
    return mp_peek(field).type != MP_INT;
}

static bool put_back(mp_reader *reader, attachments *held, mp_writer *writer)
{
    const uint8_t *begin = reader->at;
    mp_head head;
    mp_span part;
    if (!mp_next(reader, &head))
        return false;
    if (head.type == MP_EXT && head.integer == EXT_BUFFER) {
        if (!take(held, index_of(head.octets), &part))
            return false;
        mp_bin(writer, part);
        return true;
    }
    if (head.type == MP_EXT && head.integer == EXT_ARRAY && !has_inside(head.octets))
        return put_array_back(head.octets, held, writer);
    mp_raw(writer, (mp_span){begin, (size_t)(reader->at - begin)});
    for (uint64_t left = head.type == MP_MAP ? 2 * (uint64_t)head.count : head.count; left > 0; left--)
        if (!put_back(reader, held, writer))
            return false;
    return true;
}

bool inline_body(envelope *heard, const mp_span *frames, uint32_t count, mp_writer *writer)
{
    mp_span list = mp_find_integer(heard->meta, META_ATTACHMENTS), body = heard->body;
    mp_reader reader = mp_read(list);
    mp_head head;
    attachments held = {0};
    if (list.size == 0)
        return true;
    mp_next(&reader, &head);
    if (head.type != MP_ARRAY || head.count > ATTACHMENTS_MAX)
        return false;
    for (uint32_t i = 0, listed = head.count; i < listed; i++) {
        if (!mp_next(&reader, &head) || head.type != MP_INT || head.integer >= count)
            return false;
        held.parts[held.count++] = frames[head.integer];
    }
    head = mp_peek(body);
    if (head.type == MP_EXT && head.integer == EXT_BODY) {
        uint64_t index = index_of(head.octets);
        if (!take(&held, index, &body))
            return false;
        /* What is in it names the others, numbered without it. */
        memmove(&held.parts[index], &held.parts[index + 1], (--held.count - index) * sizeof *held.parts);
        reader = mp_read(body);
        if (!mp_skip(&reader, &body))
            return false;
    }
    reader = mp_read(body);
    if (!put_back(&reader, &held, writer))
        return false;
    heard->body = mp_written(writer);
    return true;
}

bool lay_beside(envelope *sent, mp_span *attachment, mp_writer *writer)
{
    static const uint8_t first[] = {0xd5, EXT_BODY, 0, 0};
    mp_reader reader = mp_read(sent->meta);
    mp_head head = {0};
    bool payload = sent->kind == CALL || sent->kind == REPLY || sent->kind == ITEM || sent->kind == CAST || sent->kind == EVENT;
    if (!payload || sent->body.size < ATTACHED_BYTES_MIN)
        return false;
    if (sent->meta.size > 0)
        mp_next(&reader, &head);
    mp_map(writer, head.count + 1);
    if (head.count > 0)
        mp_raw(writer, (mp_span){reader.at, (size_t)(reader.end - reader.at)});
    mp_uint(writer, META_ATTACHMENTS);
    mp_array(writer, 1);
    mp_uint(writer, 0);
    *attachment = sent->body;
    sent->meta = mp_written(writer);
    sent->body = (mp_span){first, sizeof first};
    return true;
}
