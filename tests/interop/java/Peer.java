import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.math.BigDecimal;
import java.math.BigInteger;
import java.time.Instant;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.HexFormat;
import java.util.List;
import java.util.Map;
import org.zeromq.ZMQ;

/** Does what it is told on standard input, and says what happened: see ../README.md. */
final class Peer {
    private static final Map<Object, Long> CALLS = new HashMap<>(); // command id to id of the call
    private static Client client;

    private Peer() {}

    public static void main(String[] arguments) throws Exception {
        var context = ZMQ.context(1);
        var lines = context.socket(ZMQ.PULL);
        lines.bind("inproc://lines");
        var reader = new Thread(() -> read(context));
        reader.setDaemon(true);
        reader.start();
        while (true) {
            if (client == null) Client.await(List.of(lines), 1000);
            else client.poll(lines);
            for (var line = lines.recvStr(ZMQ.DONTWAIT); line != null; line = lines.recvStr(ZMQ.DONTWAIT)) {
                if (line.isEmpty()) System.exit(0);
                var told = (Map<?, ?>) MessagePack.decode(HexFormat.of().parseHex(line));
                try {
                    obey(told.get("id"), told);
                } catch (Failure failure) {
                    say("re", told.get("id"), "error", failure.body);
                }
            }
        }
    }

    /** Standard input cannot be polled, so a thread makes a socket of it; an empty line is its end. */
    private static void read(ZMQ.Context context) {
        var lines = context.socket(ZMQ.PUSH);
        lines.connect("inproc://lines");
        new BufferedReader(new InputStreamReader(System.in)).lines().forEach(lines::send);
        lines.send("");
    }

    private static void say(Object... pairs) {
        var line = new HashMap<Object, Object>();
        for (int i = 0; i < pairs.length; i += 2) line.put(pairs[i], pairs[i + 1]);
        System.out.println(HexFormat.of().formatHex(MessagePack.encode(line)));
    }

    /** What became of a command: what a call hears. */
    private static Client.Heard answer(Object id) {
        return (kind, body) -> say("re", id, kind == Link.ITEM ? "item" : kind == Link.ERROR ? "error" : "ok",
            kind == Link.END ? "end" : body);
    }

    private static Client.Handler handler(Object as) {
        return request -> {
            if (as.equals("slow")) Thread.sleep(50);
            return as.equals("sample") ? sample(request) : request;
        };
    }

    private static Object sample(Object name) {
        var cycle = new ArrayList<Object>();
        cycle.add(cycle);
        return switch ((String) name) {
            case "fraction" -> 0.75f;
            case "decimal" -> new BigDecimal("19.99");
            case "huge" -> BigInteger.TWO.pow(64);
            case "negative" -> BigInteger.valueOf(Long.MIN_VALUE).subtract(BigInteger.ONE);
            case "cycle" -> cycle;
            default -> Instant.EPOCH;
        };
    }

    private static Object who(Map<?, ?> node) {
        return Map.of("node", node.get("node"), "name", node.get("name"));
    }

    private static <T> T told(Map<?, ?> told, String key, T otherwise) {
        @SuppressWarnings("unchecked")
        var value = (T) told.get(key);
        return value == null ? otherwise : value;
    }

    private static void obey(Object id, Map<?, ?> told) throws Failure {
        var to = (String) told.get("to");
        var body = told.get("body");
        switch ((String) told.get("do")) {
            case "connect" -> {
                if (client != null) client.close();
                client = null;
                var fresh = new Client(told(told, "endpoints", List.of()), told(told, "cluster", "fdn"), told(told, "name", "java"));
                fresh.onConnected = node -> say("connected", who(node));
                fresh.onLost = why -> say("lost", why);
                fresh.connect();
                client = fresh;
                say("re", id, "ok", who(client.node));
            }
            case "call", "stream" -> {
                long timeout = told(told, "timeout_ms", 5000L);
                CALLS.put(id, client.begin(to, body, told(told, "channel", "data"), timeout, answer(id)));
            }
            case "subscribe" -> client.subscribe(
                to, told(told, "queue", ""), (subject, event) -> say("re", id, "event", event, "to", subject), answer(id));
            case "serve" -> client.serve(
                to, handler(told.get("as")), answer(id), told.containsKey("pattern") ? Map.of("pattern", told.get("pattern")) : null);
            case "cancel" -> {
                client.cancel(CALLS.get(told.get("of")), "cancelled");
                say("re", id, "ok", null);
            }
            case "publish" -> {
                client.publish(to, body);
                say("re", id, "ok", null);
            }
            case "bye" -> {
                client.close();
                say("re", id, "ok", null);
                System.exit(0);
            }
            default -> say("re", id, "ok", null);
        }
    }
}
