import java.io.ByteArrayOutputStream;
import java.math.BigDecimal;
import java.math.BigInteger;
import java.nio.ByteBuffer;
import java.nio.charset.CharacterCodingException;
import java.nio.charset.StandardCharsets;
import java.util.ArrayList;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.concurrent.atomic.AtomicLong;

/**
 * MessagePack, as much of it as the wire of fdn needs: null, Boolean, Long, Double, String, byte[], List, Map, Extension.
 * An integer from 2^63 on is a BigInteger. A BigDecimal is sent as text, which is the form of Python's Decimal.
 */
final class MessagePack {
    private static final int DEPTH_MAX = 128;

    record Extension(int type, byte[] data) {}

    private MessagePack() {}

    /** Throws IllegalArgumentException for a value that would not arrive equal. */
    static byte[] encode(Object value) {
        var out = new ByteArrayOutputStream();
        write(out, value, 0);
        return out.toByteArray();
    }

    private static void write(ByteArrayOutputStream out, Object value, int depth) {
        if (depth > DEPTH_MAX) throw new IllegalArgumentException("the value is nested too deep");
        if (value == null) out.write(0xc0);
        else if (value instanceof Boolean truth) out.write(truth ? 0xc3 : 0xc2);
        else if (value instanceof Double number) put(out, 0xcb, 8, Double.doubleToLongBits(number));
        else if (value instanceof Float number) put(out, 0xca, 4, Float.floatToIntBits(number));
        else if (value instanceof BigDecimal number) write(out, number.toString(), depth);
        else if (value instanceof BigInteger number) integer(out, number);
        else if (isLong(value)) integer(out, ((Number) value).longValue());
        else if (value instanceof String text) {
            var bytes = text.getBytes(StandardCharsets.UTF_8);
            head(out, bytes.length, 0xa0, 32, 0xd9, 0xda);
            out.writeBytes(bytes);
        } else if (value instanceof byte[] bytes) {
            head(out, bytes.length, 0, 0, 0xc4, 0xc5);
            out.writeBytes(bytes);
        } else if (value instanceof List<?> items) {
            head(out, items.size(), 0x90, 16, 0, 0xdc);
            for (var item : items) write(out, item, depth + 1);
        } else if (value instanceof Map<?, ?> map) {
            head(out, map.size(), 0x80, 16, 0, 0xde);
            map.forEach((key, item) -> {
                write(out, key, depth + 1);
                write(out, item, depth + 1);
            });
        } else if (value instanceof Extension extension) {
            head(out, extension.data().length, 0, 0, 0xc7, 0xc8);
            out.write(extension.type());
            out.writeBytes(extension.data());
        } else throw new IllegalArgumentException(value.getClass() + " has no form in MessagePack");
    }

    private static boolean isLong(Object value) {
        return value instanceof Long || value instanceof Integer || value instanceof Short || value instanceof Byte
            || value instanceof AtomicLong || value instanceof AtomicInteger;
    }

    private static void integer(ByteArrayOutputStream out, BigInteger value) {
        if (value.bitLength() < 64) integer(out, value.longValue());
        else if (value.bitLength() == 64 && value.signum() > 0) put(out, 0xcf, 8, value.longValue());
        else throw new IllegalArgumentException(value + " needs more than 64 bits; send it as text");
    }

    private static void integer(ByteArrayOutputStream out, long value) {
        if (value >= -32 && value < 128) out.write((int) value);
        else if (value < 0) put(out, 0xd3, 8, value);
        else if (value < 0x100) put(out, 0xcc, 1, value);
        else if (value < 0x10000) put(out, 0xcd, 2, value);
        else put(out, 0xcf, 8, value);
    }

    /** The header of a size: in one octet below `limit`, else in 8 bits (if there is such a header), 16 or 32. */
    private static void head(ByteArrayOutputStream out, int size, int small, int limit, int first, int next) {
        if (size < limit) out.write(small | size);
        else if (size < 0x100 && first > 0) put(out, first, 1, size);
        else if (size < 0x10000) put(out, next, 2, size);
        else put(out, next + 1, 4, size);
    }

    private static void put(ByteArrayOutputStream out, int first, int width, long value) {
        out.write(first);
        for (int shift = 8 * width - 8; shift >= 0; shift -= 8) out.write((int) (value >> shift));
    }

    /** Throws a RuntimeException when the octets are no value. */
    static Object decode(byte[] octets) {
        return read(ByteBuffer.wrap(octets), 0);
    }

    static Object read(ByteBuffer in, int depth) {
        if (depth > DEPTH_MAX) throw new IllegalArgumentException("nested too deep");
        int head = in.get() & 0xff;
        if (head < 0x80) return (long) head;
        if (head < 0x90) return map(in, head & 0x0f, depth);
        if (head < 0xa0) return list(in, head & 0x0f, depth);
        if (head < 0xc0) return text(in, head & 0x1f);
        if (head >= 0xe0) return (long) (byte) head;
        return switch (head) {
            case 0xc0 -> null;
            case 0xc2, 0xc3 -> head == 0xc3;
            case 0xc4, 0xc5, 0xc6 -> take(in, size(in, 1 << (head - 0xc4)));
            case 0xc7, 0xc8, 0xc9 -> extension(in, size(in, 1 << (head - 0xc7)));
            case 0xca -> (double) in.getFloat();
            case 0xcb -> in.getDouble();
            case 0xcc, 0xcd, 0xce -> size(in, 1 << (head - 0xcc));
            case 0xd0 -> (long) in.get();
            case 0xd1 -> (long) in.getShort();
            case 0xd2 -> (long) in.getInt();
            case 0xcf -> unsigned(in.getLong());
            case 0xd3 -> in.getLong();
            case 0xd4, 0xd5, 0xd6, 0xd7, 0xd8 -> extension(in, 1L << (head - 0xd4));
            case 0xd9, 0xda, 0xdb -> text(in, size(in, 1 << (head - 0xd9)));
            case 0xdc, 0xdd -> list(in, size(in, 2 << (head - 0xdc)), depth);
            case 0xde, 0xdf -> map(in, size(in, 2 << (head - 0xde)), depth);
            default -> throw new IllegalArgumentException("octet 0xc1 is never used");
        };
    }

    private static Object unsigned(long bits) {
        if (bits >= 0) return bits;
        return new BigInteger(Long.toUnsignedString(bits));
    }

    private static long size(ByteBuffer in, int width) {
        return switch (width) {
            case 1 -> in.get() & 0xffL;
            case 2 -> in.getShort() & 0xffffL;
            default -> in.getInt() & 0xffffffffL;
        };
    }

    private static byte[] take(ByteBuffer in, long size) {
        if (size > in.remaining()) throw new IllegalArgumentException(size + " octets announced beyond the end");
        var octets = new byte[(int) size];
        in.get(octets);
        return octets;
    }

    private static String text(ByteBuffer in, long size) {
        try {
            return StandardCharsets.UTF_8.newDecoder().decode(ByteBuffer.wrap(take(in, size))).toString();
        } catch (CharacterCodingException error) {
            throw new IllegalArgumentException("text that is not UTF-8", error);
        }
    }

    private static Extension extension(ByteBuffer in, long size) {
        return new Extension(in.get(), take(in, size));
    }

    private static List<Object> list(ByteBuffer in, long count, int depth) {
        var items = new ArrayList<>();
        while (count-- > 0) items.add(read(in, depth + 1));
        return items;
    }

    private static Map<Object, Object> map(ByteBuffer in, long count, int depth) {
        var items = new LinkedHashMap<>();
        while (count-- > 0) {
            var key = read(in, depth + 1);
            items.put(key, read(in, depth + 1));
        }
        return items;
    }
}
