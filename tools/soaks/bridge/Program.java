import java.util.concurrent.locks.LockSupport;
import org.zeromq.ZMQ;

/** A program that knows only ZeroMQ. program.c describes the arguments and the output. */
public record Program(String name, String row, int type, String address, String script) implements Runnable {
    private static final long PAUSE_NS = 100_000_000;
    private static final int PATIENCE_MS = 20_000;
    private static final ZMQ.Context CONTEXT = ZMQ.context(1);

    public static void main(String[] words) throws ReflectiveOperationException {
        for (int i = 1; i < words.length; i += 4) {
            int type = ZMQ.class.getField(words[i + 1].toUpperCase()).getInt(null);
            new Thread(new Program(words[0], words[i], type, words[i + 2], words[i + 3])).start();
        }
    }

    @Override
    public void run() {
        ZMQ.Socket socket = open();
        if (script.isEmpty()) receiveForever(socket);
        for (int round = 0; ; round++) {
            if (!sendRound(socket, row + "-" + name + "-" + round)) {
                socket.close();
                socket = open();
            }
        }
    }

    private boolean asks() {
        return type == ZMQ.REQ || type == ZMQ.DEALER;
    }

    private ZMQ.Socket open() {
        ZMQ.Socket socket = CONTEXT.socket(type);
        socket.setLinger(0);
        if (asks()) socket.setReceiveTimeOut(PATIENCE_MS);
        if (type == ZMQ.SUB) socket.subscribe("news.".getBytes());
        if (type == ZMQ.ROUTER) socket.bind(address);
        else socket.connect(address);
        return socket;
    }

    private void receiveForever(ZMQ.Socket socket) {
        while (true) {
            for (int envelope = type == ZMQ.ROUTER ? 2 : 0; envelope > 0; envelope--) socket.sendMore(socket.recv());
            String text = socket.recvStr();
            log("", System.nanoTime(), "", text);
            if (type == ZMQ.REP || type == ZMQ.ROUTER) {
                LockSupport.parkNanos(PAUSE_NS / 10);
                socket.send(text + "!");
            }
        }
    }

    /** Sends one round. A DEALER sends all messages before it reads. Returns false if a reply is missing. */
    private boolean sendRound(ZMQ.Socket socket, String tag) {
        String result = "";
        for (String step : type == ZMQ.DEALER ? new String[] {script} : script.split("\\|")) {
            LockSupport.parkNanos(PAUSE_NS);
            long begin = System.nanoTime();
            String[] messages = step.replace("$", tag).replace("@", result).split("\\|");
            for (String message : messages) socket.send(message);
            for (String message : messages) {
                String reply = asks() ? socket.recvStr() : "";
                log(tag, begin, message, reply == null ? "" : reply);
                if (reply == null) return false;
                if (result.isEmpty() && reply.startsWith("ok ")) result = reply.substring(3);
            }
            if (result.isEmpty()) break;
        }
        return true;
    }

    private void log(String tag, long begin, String sent, String received) {
        System.out.print(String.join("\t", row, tag, "" + begin, "" + System.nanoTime(), sent, received) + "\n");
    }
}
