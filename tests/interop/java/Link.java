import java.nio.ByteBuffer;
import java.util.ArrayDeque;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.HashSet;
import java.util.List;
import java.util.Map;
import java.util.Set;
import org.zeromq.ZMQ;

/** One connection: a socket for one attempt, because what is queued for this life of the node must never reach the next. */
final class Link {
    static final int HELLO = 1, WELCOME = 2, REFUSED = 3, BYE = 4, CALL = 5, REPLY = 6, ERROR = 7, ITEM = 8, END = 9;
    static final int CANCEL = 10, CAST = 11, SUBSCRIBE = 12, UNSUBSCRIBE = 13, EVENT = 14, CREDIT = 16, CORE = 18;
    private static final long META_ORIGIN = 7, META_STAMP = 31;
    private static final Set<Integer> NEED_CREDIT = Set.of(CALL, CAST, EVENT);
    private static final int PATIENCE_MS = 5000;
    private static final int LARGE = 65536;
    private static final byte[] INLINE = {(byte) 0xc0}; // no meta
    private static final byte[] BESIDE = {(byte) 0x81, 6, (byte) 0x91, 0, (byte) 0xd5, 3, 0, 0}; // attachment 0 is the body
    private static int monitors;

    /** What came: trailing fields that were left out have their defaults. `stamp` is null, or identifies an event. */
    record Envelope(int kind, String to, long id, String stamp, Object body) {}

    private record Waiting(int kind, String to, long id, long deadline, byte[] packed) {}

    final ZMQ.Socket socket;
    final ZMQ.Socket watch;
    final Map<?, ?> welcome;
    final Set<Long> offered = new HashSet<>(); // the SUBSCRIBEs that the node has accepted, and has not ended
    final ArrayDeque<Envelope> unread = new ArrayDeque<>(); // the rest of the last batch
    boolean isEnding;
    boolean isClosed;
    long posted; // the total of casts and events
    long confirmed; // the part of that total that is confirmed, or reported as lost
    private boolean isPaused;
    private final long epoch;
    private final long[] granted = {0, 0};
    private final long[] sent = {0, 0};
    private final ArrayDeque<Waiting> waiting = new ArrayDeque<>();

    Link(ZMQ.Context context, String endpoint, Map<String, Object> hello) throws Failure {
        epoch = (Long) hello.get("epoch");
        socket = context.socket(ZMQ.DEALER);
        watch = context.socket(ZMQ.PAIR);
        socket.setSndHWM(0); // so that sending fails for one reason only: the connection is gone
        socket.setLinger(0);
        socket.setReconnectIVL(-1);
        var monitor = "inproc://monitor-" + ++monitors;
        socket.monitor(monitor, ZMQ.EVENT_CLOSED | ZMQ.EVENT_DISCONNECTED | ZMQ.EVENT_MONITOR_STOPPED);
        watch.connect(monitor);
        socket.connect(endpoint);
        send(HELLO, "", 0, 0, hello);
        welcome = greet(endpoint);
        var credit = (List<?>) welcome.get("credit");
        for (int i = 0; i < 2; i++) granted[i] = credit == null ? 0 : (Long) credit.get(i);
        if (granted[0] == 0 && granted[1] == 0) granted[0] = granted[1] = Long.MAX_VALUE;
    }

    private Map<?, ?> greet(String endpoint) throws Failure {
        Client.await(List.of(socket, watch), PATIENCE_MS);
        var answer = receive();
        if (answer != null && !answer.isEmpty() && answer.get(0).body() instanceof Map<?, ?> body) {
            if (answer.get(0).kind() == WELCOME) return body;
            close();
            throw new Failure((String) body.get("code"), (String) body.get("reason"));
        }
        close();
        throw new Failure("unreachable", endpoint + " does not answer");
    }

    boolean hasCredit() {
        return !isPaused && sent[0] < granted[0] && sent[1] < granted[1];
    }

    void setPaused(boolean paused) {
        isPaused = paused;
        pump();
    }

    int backlog() {
        return waiting.size();
    }

    void leave() {
        socket.setLinger(1000);
        send(BYE, "", 0, 0, Map.of("reason", "done"));
        close();
    }

    void close() {
        isClosed = true;
        socket.close();
        // Its I/O thread may be telling us something just now, and dies if the monitor is closed meanwhile.
        watch.setReceiveTimeOut(PATIENCE_MS);
        for (var event = ZMQ.Event.recv(watch); event != null; event = ZMQ.Event.recv(watch)) {
            if (event.getEvent() == ZMQ.EVENT_MONITOR_STOPPED) break;
        }
        watch.close();
    }

    boolean isOver() {
        return ZMQ.Event.recv(watch, ZMQ.DONTWAIT) != null;
    }

    /** The envelopes of one message; null when there is none. What cannot be read is dropped, and nothing is answered. */
    List<Envelope> receive() {
        var batch = socket.recv(ZMQ.DONTWAIT);
        if (batch == null) return null;
        var beside = new ArrayList<byte[]>();
        while (socket.hasReceiveMore()) beside.add(socket.recv(0));
        var envelopes = new ArrayList<Envelope>();
        try {
            var in = ByteBuffer.wrap(batch);
            if (in.get() != 1) return envelopes;
            for (var each : (List<?>) MessagePack.read(in, 0)) envelopes.add(envelope((List<?>) each, beside));
        } catch (RuntimeException error) {
            return envelopes;
        }
        return envelopes;
    }

    private static Envelope envelope(List<?> fields, List<byte[]> beside) {
        var to = fields.size() > 1 ? (String) fields.get(1) : "";
        long id = fields.size() > 2 ? ((Number) fields.get(2)).longValue() : 0;
        Object body = fields.size() > 5 ? fields.get(5) : null;
        if (fields.size() > 4 && fields.get(4) instanceof Map<?, ?> meta && meta.get(6L) instanceof List<?> indexes) {
            var parts = new ArrayList<byte[]>();
            for (var index : indexes) parts.add(beside.get(((Long) index).intValue()));
            if (body instanceof MessagePack.Extension extension && extension.type() == 3) {
                body = MessagePack.decode(parts.remove(indexOf(extension)));
            }
            body = fill(body, parts);
        }
        String stamp = null;
        if (fields.size() > 4 && fields.get(4) instanceof Map<?, ?> meta && meta.containsKey(META_STAMP)) {
            stamp = id + " " + meta.get(META_ORIGIN) + " " + meta.get(META_STAMP);
        }
        return new Envelope(((Long) fields.get(0)).intValue(), to, id, stamp, body);
    }

    /** Put what came beside the batch into the body. */
    private static Object fill(Object value, List<byte[]> parts) {
        if (value instanceof List<?> items) return items.stream().map(item -> fill(item, parts)).toList();
        if (value instanceof Map<?, ?> map) {
            var filled = new HashMap<Object, Object>();
            map.forEach((key, item) -> filled.put(key, fill(item, parts)));
            return filled;
        }
        return value instanceof MessagePack.Extension it && it.type() == 1 ? parts.get(indexOf(it)) : value;
    }

    private static int indexOf(MessagePack.Extension extension) {
        return ByteBuffer.wrap(extension.data()).getShort();
    }

    /** `deadline` is when nobody waits any more, in milliseconds of `Client.now`; 0 for never. Throws for a bad body. */
    void send(int kind, String to, long id, long deadline, Object body) {
        var packed = MessagePack.encode(body);
        if (NEED_CREDIT.contains(kind)) {
            waiting.add(new Waiting(kind, to, id, deadline, packed));
            pump();
        } else transmit(kind, to, id, deadline, packed);
    }

    void grant(List<?> totals) {
        if ((Long) totals.get(0) != epoch) return;
        for (int i = 0; i < 2; i++) granted[i] = Math.max(granted[i], (Long) totals.get(i + 1));
        pump();
    }

    private void pump() {
        while (!waiting.isEmpty() && hasCredit()) {
            var next = waiting.remove();
            int octets = transmit(next.kind, next.to, next.id, next.deadline, next.packed);
            if (octets > 0) sent[0]++; // the node returns no credit for an expired call
            sent[1] += octets;
        }
    }

    /** What is left of the deadline is written as the envelope leaves. Returns the octets sent. */
    private int transmit(int kind, String to, long id, long deadline, byte[] packed) {
        long left = deadline == 0 ? 0 : deadline - Client.now() + 1;
        if (isClosed || (deadline != 0 && left <= 0)) return 0;
        boolean large = packed.length >= LARGE;
        var frame = ByteBuffer.allocate(64 + 4 * to.length() + packed.length);
        frame.put((byte) 1).put((byte) 0x91).put((byte) 0x96).put(MessagePack.encode(kind)).put(MessagePack.encode(to));
        frame.put((byte) 0xcf).putLong(id).put(MessagePack.encode(left)); // a node's ids go up to 2^64 - 1
        if (large) frame.put(BESIDE);
        else frame.put(INLINE).put(packed);
        var octets = new byte[frame.position()];
        frame.flip().get(octets);
        socket.send(octets, ZMQ.DONTWAIT | (large ? ZMQ.SNDMORE : 0));
        if (large) socket.send(packed, ZMQ.DONTWAIT);
        return octets.length + (large ? packed.length : 0);
    }
}
