import java.security.SecureRandom;
import java.util.ArrayDeque;
import java.util.ArrayList;
import java.util.Collections;
import java.util.HashMap;
import java.util.LinkedHashMap;
import java.util.LinkedHashSet;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.locks.LockSupport;
import java.util.function.BiConsumer;
import java.util.function.Consumer;
import org.zeromq.ZMQ;

/**
 * A client of fdn, written from docs/spec/0001-wire.md: JeroMQ, one thread, no windows for streams.
 *
 * <pre>{@code
 * var client = new Client(List.of("tcp://127.0.0.1:7400"), "fdn", "shop");
 * System.out.println(client.call("math.add", Map.of("a", 2, "b", 3)));
 * client.subscribe("orders.>", "", (subject, body) -> System.out.println(subject), Client.NOBODY);
 * while (true) client.poll(null);
 * }</pre>
 *
 * <p>Only a program that serves or subscribes needs that loop. Every request first reads the connections, and dials if
 * no node is connected. Handlers therefore run inside any request.
 */
final class Client implements AutoCloseable {
    /** Hears ITEMs, and then one REPLY, END or ERROR, each with its body. */
    interface Heard {
        void hear(int kind, Object body);
    }

    /** Returns the answer to a body, or throws. */
    interface Handler {
        Object handle(Object body) throws Exception;
    }

    static final Heard NOBODY = (kind, body) -> {};
    private static final int REDIAL_MS = 200;
    private static final int RESUBSCRIBE_MS = 1000;
    private static final int PING_MS = 1000;
    private static final int SILENCE_MS = 5000;
    private static final int STALL_MS = 30_000; // the longest wait for credit, or for a confirmation
    private static final int QUEUE_MAX = 65_536; // messages that wait for credit
    private static final int TURN_MS = 20; // of one connection, so that a backlog does not hide the notice of a drain
    private static final int STAMPS_MAX = 65_536;
    private static final long NEVER = Long.MAX_VALUE;
    private static final Set<Client> OPEN = ConcurrentHashMap.newKeySet();

    static {
        Runtime.getRuntime().addShutdownHook(new Thread(() -> OPEN.forEach(Client::flushAtExit)));
    }

    private record Call(Link link, long deadline, Heard heard) {}

    private record Held(Link link, Link.Envelope envelope) {}

    private record Offer(String channel, String to, Object body, BiConsumer<String, Object> listener, Handler handler) {}

    Map<?, ?> node;
    Consumer<Map<?, ?>> onConnected = node -> {};
    Consumer<String> onLost = reason -> {};
    private final List<String> endpoints;
    private final String cluster;
    private final Map<String, Object> identity;
    private final ZMQ.Context context = ZMQ.context(1);
    private final Map<String, Link> links = new LinkedHashMap<>();
    private final Map<String, Link> former = new LinkedHashMap<>(); // to the draining node that the client is leaving
    private final ArrayDeque<Held> held = new ArrayDeque<>(); // from the next node, until the former has sent its last message
    private final Set<String> stamps = new LinkedHashSet<>(); // of the latest events that both nodes may send
    private final Map<Long, Call> calls = new HashMap<>();
    private final Map<Long, Offer> offers = new HashMap<>(); // said again to the next node
    private final Map<Long, Long> dueAt = new HashMap<>(); // by id: the time of an offer's next SUBSCRIBE
    private long lastId;
    private long epoch = System.currentTimeMillis();
    private long redialAt = now(); // NEVER after `close`
    private long pingAt; // NEVER while a ping is unanswered
    private Map<?, ?> notice; // that the present node drains
    private int forwarding; // the former connections whose casts or events are still on their way
    private int depth; // above 0 inside a handler
    private Failure failure = new Failure("config", "pass at least one endpoint"); // why no node is connected
    private Failure loss; // of casts or events, since the last flush
    private String lastReport;
    private volatile Thread user = Thread.currentThread(); // the last thread that has read the connections
    private boolean isExiting;

    Client(List<String> endpoints, String cluster, String name) {
        var chance = new SecureRandom();
        this.endpoints = new ArrayList<>(endpoints);
        this.cluster = cluster;
        lastId = chance.nextLong() >>> 17; // a late answer to an earlier life meets nobody
        identity = Map.of("node", "%s-%016x".formatted(name, chance.nextLong()), "name", name);
    }

    /** Dial the first that answers. Throws what the last of them said. */
    void connect() throws Failure {
        if (links.isEmpty()) dialAny(endpoints.size());
    }

    private void dialAny(int count) throws Failure {
        for (var endpoint : List.copyOf(endpoints.subList(0, count))) {
            Collections.rotate(endpoints, -1); // after a loss, this node is the last to try
            try {
                node = (Map<?, ?>) dial("coordination", endpoint).welcome.get("identity");
                pingAt = now() + PING_MS;
                lastReport = null;
                OPEN.add(this);
                onConnected.accept(node);
                return;
            } catch (Failure error) {
                failure = error;
            }
        }
        throw failure;
    }

    /** Ask, and go on. Returns the call's id. */
    long begin(String to, Object body, String channel, long timeoutMs, Heard heard) throws Failure {
        return ask(ready(channel), to, body, timeoutMs, heard);
    }

    /** Ask, and wait for the answer. */
    Object call(String to, Object body) throws Failure {
        var answer = new ArrayList<Object>();
        begin(to, body, "data", 5000, (kind, said) -> {
            answer.add(kind);
            answer.add(said);
        });
        while (answer.isEmpty()) poll(null);
        if (answer.get(0).equals(Link.ERROR)) throw new Failure((Map<?, ?>) answer.get(1));
        return answer.get(1);
    }

    void cancel(long id, String code) throws Failure {
        var call = calls.remove(id);
        if (call == null) return;
        call.link.send(Link.CANCEL, "", id, 0, null);
        call.heard.hear(Link.ERROR, Map.of("code", code, "message", "the call was given up: " + code));
    }

    /** Sends an event at most once. Waits for credit, except inside a handler, and throws if it cannot send. */
    void publish(String subject, Object body) throws Failure {
        post("events", Link.EVENT, subject, body);
    }

    /** Sends a call without an answer, with the guarantees of `publish`. */
    void cast(String to, Object body) throws Failure {
        post("data", Link.CAST, to, body);
    }

    /** Waits until the node has all earlier casts and events. Throws if a message since the last flush may be lost. */
    void flush() throws Failure {
        for (var link : openLinks()) confirm(link);
        var found = loss;
        loss = null;
        if (found != null) throw found;
    }

    /** `listener` hears subjects and bodies, `known` once that the node has answered. */
    void subscribe(String pattern, String queue, BiConsumer<String, Object> listener, Heard known) throws Failure {
        offer(new Offer("events", pattern, Map.of("queue", queue), listener, null), known);
    }

    void serve(String name, Handler handler, Heard known) throws Failure {
        serve(name, handler, known, null);
    }

    /** `options` are those of sections 4.7 and 4.24. */
    void serve(String name, Handler handler, Heard known, Map<String, ?> options) throws Failure {
        offer(new Offer("data", name, options, null, handler), known);
    }

    /** Wait until something comes, on our connections or on `other`, or a deadline passes. */
    void poll(ZMQ.Socket other) throws Failure {
        restore();
        long next = calls.values().stream().mapToLong(Call::deadline).min().orElse(Long.MAX_VALUE) - now();
        var sockets = new ArrayList<ZMQ.Socket>();
        if (other != null) sockets.add(other);
        for (var link : openLinks()) sockets.addAll(List.of(link.socket, link.watch));
        if (openLinks().stream().anyMatch(link -> !link.unread.isEmpty())) next = 0;
        await(sockets, Math.max(0, Math.min(REDIAL_MS, next)));
        readAll();
    }

    /** Flushes, and says BYE. Throws IllegalStateException if the node does not confirm the last casts and events. */
    @Override
    public void close() {
        if (redialAt == NEVER) return;
        loss = null; // an earlier loss is on standard error already
        try {
            flush();
        } catch (Failure unconfirmed) {
            throw new IllegalStateException(unconfirmed.getMessage(), unconfirmed);
        } finally {
            for (var link : openLinks()) {
                reportUnconfirmed(link, "a handler sent them while the client closed");
                link.leave();
            }
            links.clear();
            former.clear();
            OPEN.remove(this);
            redialAt = NEVER;
            failure = new Failure("cancelled", "the client is closed");
            context.term(); // waits until BYE has left
        }
    }

    /** Runs no further handler. While the program's thread lives, as in `System.exit`, this only reports a possible loss. */
    private void flushAtExit() {
        if (user.isAlive()) {
            for (var link : openLinks()) {
                long count = link.posted - link.confirmed;
                if (count > 0) report(count + " casts or events may not have arrived: the program ends without close");
            }
            return;
        }
        isExiting = true;
        try {
            flush();
        } catch (Failure reported) { // standard error has the loss
        }
    }

    static long now() {
        return System.nanoTime() / 1_000_000;
    }

    static void await(List<ZMQ.Socket> sockets, long timeoutMs) {
        if (sockets.isEmpty()) { // JeroMQ would return at once
            LockSupport.parkNanos(timeoutMs * 1_000_000);
            return;
        }
        var poller = new ZMQ.Poller(sockets.size());
        for (var socket : sockets) poller.register(socket, ZMQ.Poller.POLLIN);
        poller.poll(timeoutMs + 1);
    }

    /** Coordination is last: its end hides the other channels' last answers, and fails a worker's open runs. */
    private List<Link> openLinks() {
        var open = new ArrayList<>(links.values());
        open.addAll(former.values());
        Collections.reverse(open);
        return open;
    }

    /** Dials coordination if it is lost, and then sends the ping and each SUBSCRIBE that is due (section 9.3). */
    private void restore() {
        if (links.isEmpty() && now() < redialAt) return;
        try {
            connect();
            if (pingAt <= now()) ping(link("coordination"));
            for (var each : Map.copyOf(dueAt).entrySet()) {
                long id = each.getKey();
                if (each.getValue() <= now() && !(isConsumer(id) && formerOf(id) != null)) offerAgain(id);
            }
        } catch (Failure error) {
            failure = error;
            redialAt = now() + REDIAL_MS;
        }
    }

    /** JeroMQ 0.3 has no ZMTP heartbeats, so a call detects a silent node (section 7). */
    private void ping(Link link) {
        pingAt = NEVER;
        ask(link, "fdn.node.ping", null, SILENCE_MS, (kind, body) -> {
            pingAt = now() + PING_MS;
            if (hasCode(body, "deadline_exceeded")) lost("the node answered no ping for " + SILENCE_MS + " ms", link);
        });
    }

    private static boolean hasCode(Object body, String code) {
        return body instanceof Map<?, ?> error && code.equals(error.get("code"));
    }

    /** Returns a channel's connection. The node may have gone while the program was busy. */
    private Link ready(String channel) throws Failure {
        if (depth == 0) readAll();
        restore();
        var link = link(channel);
        if (link.backlog() >= QUEUE_MAX) throw new Failure("overloaded", QUEUE_MAX + " messages wait for credit");
        return link;
    }

    private Link link(String channel) throws Failure {
        if (links.isEmpty()) throw failure;
        if (links.containsKey(channel)) return links.get(channel);
        try {
            return dial(channel, (String) ((Map<?, ?>) node.get("endpoints")).get(channel));
        } catch (Failure error) {
            lost(error.getMessage(), null);
            throw error;
        }
    }

    private long ask(Link link, String to, Object body, long timeoutMs, Heard heard) {
        var call = new Call(link, now() + timeoutMs, heard);
        link.send(Link.CALL, to, ++lastId, call.deadline, body);
        calls.put(lastId, call);
        return lastId;
    }

    private void post(String channel, int kind, String to, Object body) throws Failure {
        long deadline = now() + STALL_MS;
        var link = ready(channel);
        while (!link.hasCredit() && depth == 0) {
            if (now() >= deadline) throw new Failure("overloaded", "the node gave no credit for " + STALL_MS + " ms");
            poll(null);
            link = ready(channel);
        }
        link.send(kind, to, 0, 0, body);
        link.posted++;
    }

    /** The node answers a ping after it has taken the connection's earlier messages. */
    private void confirm(Link link) throws Failure {
        long posted = link.posted;
        if (link.confirmed == posted) return;
        ask(link, "fdn.node.ping", null, STALL_MS, (kind, body) -> {
            if (kind == Link.ERROR) reportUnconfirmed(link, ((Map<?, ?>) body).get("message"));
            else link.confirmed = Math.max(link.confirmed, posted);
        });
        while (link.confirmed < posted) poll(null);
    }

    private void reportUnconfirmed(Link link, Object reason) {
        if (link.confirmed == link.posted) return;
        loss = new Failure("unreachable", (link.posted - link.confirmed) + " casts or events may not have arrived: " + reason);
        link.confirmed = link.posted;
        report(loss.getMessage());
    }

    private void report(String line) {
        if (!line.equals(lastReport)) System.err.println("fdn: " + line);
        lastReport = line;
    }

    private void readAll() throws Failure {
        long startedAt = now(); // an answer that arrives during a slow handler is not late
        user = Thread.currentThread();
        depth++;
        try {
            openLinks().forEach(link -> read(link, now() + TURN_MS));
            if (depth == 1) handOver();
            while (held.size() > (formerSends() ? QUEUE_MAX : 0)) deliver(held.peek().link, held.remove().envelope);
            for (var id : List.copyOf(calls.keySet())) {
                var call = calls.get(id);
                if (call != null && call.deadline <= startedAt && call.link.unread.isEmpty()) cancel(id, "deadline_exceeded");
            }
        } finally {
            depth--;
        }
    }

    private void read(Link link, long endsAt) {
        while (!link.isClosed && (link.unread.isEmpty() || now() < endsAt)) {
            if (!link.unread.isEmpty()) {
                onEnvelope(link, link.unread.remove());
                continue;
            }
            var envelopes = link.receive();
            if (envelopes == null) {
                if (link.isOver()) onEnd(link, "the connection was closed");
                return;
            }
            link.unread.addAll(envelopes);
        }
    }

    /** Reads what the node has sent on its other connections, and then leaves it. */
    private void onEnd(Link link, String reason) {
        link.isEnding = true;
        for (var other : openLinks()) {
            if (!other.isEnding && former.containsValue(other) == former.containsValue(link)) read(other, NEVER);
        }
        if (!link.isClosed) lost(reason, link);
    }

    private Link dial(String channel, String endpoint) throws Failure {
        var hello = new HashMap<String, Object>(Map.of("cluster", cluster, "channel", channel, "identity", identity));
        hello.putAll(Map.of("versions", List.of(1, 1), "role", "client", "epoch", ++epoch));
        hello.put("features", List.of("attachments", "handover"));
        var link = new Link(context, endpoint, hello);
        link.setPaused(forwarding > 0 && !channel.equals("coordination"));
        links.put(channel, link);
        return link;
    }

    /** Ends all connections to the node of `broken`; for null, to the present node. */
    private void lost(String reason, Link broken) {
        var group = former.containsValue(broken) ? former : links;
        for (var link : group.values()) {
            link.close();
            reportUnconfirmed(link, reason);
        }
        group.clear();
        var failed = calls.values().stream().filter(call -> call.link.isClosed).toList();
        calls.values().removeIf(call -> call.link.isClosed);
        if (group == links) {
            for (var id : offers.keySet()) dueAt.put(id, now());
            failure = new Failure("unreachable", reason);
            notice = null;
            onLost.accept(reason);
        }
        for (var call : failed) call.heard.hear(Link.ERROR, Map.of("code", "unreachable", "message", reason));
    }

    /** Takes the next step away from a draining node (section 6.4). */
    private void handOver() {
        if (former.isEmpty()) {
            if (notice != null && Collections.disjoint(offers.keySet(), calls.keySet())) move();
        } else if (!formerSends() && calls.values().stream().noneMatch(call -> former.containsValue(call.link))) {
            openLinks().stream().filter(former::containsValue).forEach(Link::leave);
            former.clear();
        }
    }

    /** Dials another node. If none answers, the client stays, unless its node is about to stop. */
    private void move() {
        boolean mayStay = !Boolean.TRUE.equals(notice.get("stopping"));
        notice = null;
        former.putAll(links);
        links.clear();
        failure = new Failure("unreachable", "no other node is known");
        try {
            dialAny(endpoints.size() - 1);
        } catch (Failure error) {
            Collections.rotate(endpoints, -1);
            if (mayStay) {
                links.putAll(former);
                former.clear();
                return;
            }
        }
        for (long id : offers.keySet()) {
            dueAt.put(id, now());
            if (isConsumer(id)) drain(id); // two members of its group would take events out of order
        }
        for (var link : former.values()) {
            if (link.posted > 0 || !link.offered.isEmpty()) awaitForwarding(link);
        }
    }

    /** New messages wait until the former node has passed on the earlier ones. */
    private void awaitForwarding(Link link) {
        forwarding++;
        ask(link, "fdn.node.ping", "waiting", STALL_MS, (kind, body) -> {
            if (kind == Link.ERROR) reportUnconfirmed(link, ((Map<?, ?>) body).get("message"));
            else if (!((Map<?, ?>) body).isEmpty()) awaitForwarding(link);
            link.confirmed = link.posted;
            if (--forwarding == 0) links.values().forEach(next -> next.setPaused(false));
        });
    }

    private boolean formerSends() {
        return former.values().stream().anyMatch(link -> !link.offered.isEmpty());
    }

    /** The former connection that still has this offer, or null. */
    private Link formerOf(long id) {
        var link = former.get(offers.get(id).channel);
        return link != null && link.offered.contains(id) ? link : null;
    }

    private boolean isConsumer(long id) {
        return offers.get(id).to.startsWith("fdn.durable.");
    }

    private void drain(long id) {
        if (formerOf(id) != null) formerOf(id).send(Link.UNSUBSCRIBE, "drain", id, 0, null);
    }

    /** The node has accepted, refused or ended a SUBSCRIBE. */
    private void onOffer(Link link, int kind, long id) {
        if (kind == Link.REPLY) {
            link.offered.add(id);
            drain(id);
        } else link.offered.remove(id);
        if (kind == Link.END) ask(link, "fdn.node.ping", null, STALL_MS, NOBODY); // BYE must not overtake the last replies
    }

    private void offer(Offer offer, Heard known) throws Failure {
        var link = ready(offer.channel);
        offers.put(++lastId, offer);
        calls.put(lastId, new Call(link, NEVER, known));
        link.send(Link.SUBSCRIBE, offer.to, lastId, 0, offer.body);
    }

    /** A node may refuse for a while: it lacks a quorum, or still holds this client's earlier offer. */
    private void offerAgain(long id) throws Failure {
        var offer = offers.get(id);
        var link = link(offer.channel);
        dueAt.remove(id);
        calls.put(id, new Call(link, NEVER, (kind, body) -> {
            if (kind == Link.ERROR && !hasCode(body, "denied")) dueAt.putIfAbsent(id, now() + RESUBSCRIBE_MS);
        }));
        boolean hasMoved = offer.listener != null && formerOf(id) != null;
        var options = hasMoved ? Map.of("queue", ((Map<?, ?>) offer.body).get("queue"), "moved", true) : offer.body;
        link.send(Link.SUBSCRIBE, offer.to, id, 0, options);
    }

    private void onError(long id, Map<?, ?> body) {
        if (offers.containsKey(id)) report(offers.get(id).to + ": " + body.get("message"));
        if (id != 0) return;
        loss = new Failure(body);
        report("the node refused a cast or an event: " + loss.getMessage());
    }

    private void onEnvelope(Link link, Link.Envelope envelope) {
        var body = envelope.body();
        if (envelope.kind() == Link.ERROR && body instanceof Map<?, ?> error) onError(envelope.id(), error);
        switch (envelope.kind()) {
            case Link.REPLY, Link.END, Link.ERROR -> {
                if (offers.containsKey(envelope.id())) onOffer(link, envelope.kind(), envelope.id());
                var call = calls.get(envelope.id());
                if (call == null || call.link != link) return;
                calls.remove(envelope.id());
                boolean failed = envelope.kind() == Link.END && body != null;
                call.heard.hear(failed ? Link.ERROR : envelope.kind(), body);
            }
            case Link.ITEM -> {
                if (calls.containsKey(envelope.id())) calls.get(envelope.id()).heard.hear(Link.ITEM, body);
            }
            case Link.EVENT, Link.CALL, Link.CAST -> {
                if (!former.containsValue(link) && (formerSends() || !held.isEmpty())) held.add(new Held(link, envelope));
                else deliver(link, envelope);
            }
            case Link.CORE -> {
                if (envelope.to().equals("fdn.draining") && !former.containsValue(link)) {
                    notice = body instanceof Map<?, ?> details ? details : Map.of();
                }
            }
            case Link.CREDIT -> {
                if (envelope.to().isEmpty()) link.grant((List<?>) body);
            }
            case Link.BYE -> onEnd(link, "the node said goodbye");
            default -> {} // of a later version
        }
    }

    private void deliver(Link link, Link.Envelope envelope) {
        if (isExiting || (envelope.kind() == Link.CALL && link.isClosed)) return;
        if (envelope.kind() != Link.EVENT) onCall(link, envelope);
        else if (offers.containsKey(envelope.id()) && !isSecondCopy(envelope.stamp())) {
            offers.get(envelope.id()).listener.accept(envelope.to(), envelope.body());
        }
    }

    private boolean isSecondCopy(String stamp) {
        if (stamps.size() > STAMPS_MAX) stamps.remove(stamps.iterator().next());
        return stamp != null && !stamps.add(stamp);
    }

    private void onCall(Link link, Link.Envelope call) {
        try {
            var service = offers.values().stream().filter(it -> it.handler != null && it.to.equals(call.to())).findFirst();
            var result = service.orElseThrow(() -> new Failure("not_found", "nobody serves this here")).handler.handle(call.body());
            if (call.kind() == Link.CALL) link.send(Link.REPLY, "", call.id(), 0, result);
        } catch (Exception error) {
            var body = error instanceof Failure it ? it.body : Map.of("code", "error", "message", String.valueOf(error));
            if (call.kind() == Link.CALL) link.send(Link.ERROR, "", call.id(), 0, body);
            else report("a cast to " + call.to() + " failed: " + error);
        }
    }
}
