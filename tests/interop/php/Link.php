<?php
// One connection, and what is needed of libzmq: sections 3 to 6 of docs/spec/0001-wire.md.
declare(strict_types=1);

namespace Fdn;

final class Kind
{
    public const HELLO = 1, WELCOME = 2, REFUSED = 3, BYE = 4, CALL = 5, REPLY = 6, ERROR = 7, ITEM = 8, END = 9;
    public const CANCEL = 10, CAST = 11, SUBSCRIBE = 12, UNSUBSCRIBE = 13, EVENT = 14, CREDIT = 16, CORE = 18;
}

final class Zmq
{
    public const PAIR = 0, DEALER = 5, DONTWAIT = 1, SNDMORE = 2, RCVMORE = 13;
    public const LINGER = 17, RECONNECT_IVL = 18, SNDHWM = 23, RCVHWM = 24, HEARTBEAT_IVL = 75, HEARTBEAT_TIMEOUT = 77;
    public const CURVE_PUBLICKEY = 48, CURVE_SECRETKEY = 49, CURVE_SERVERKEY = 50;
    public const OVER = 0x0080 | 0x0200 | 0x0800 | 0x2000 | 0x4000; // events: closed, disconnected, the handshake failed
    private const FILE = 'libzmq.so.5', RTLD_NOW = 2, RTLD_NODELETE = 0x1000;
    private const FRAME_MAX = (16 << 20) + (128 << 10);
    private const DECLARATIONS = <<<'C'
        typedef struct { void *socket; int fd; short events, revents; } item;
        void *zmq_ctx_new(void);
        int zmq_ctx_term(void *context);
        void *zmq_socket(void *context, int type);
        int zmq_setsockopt(void *socket, int option, const char *value, size_t size);
        int zmq_getsockopt(void *socket, int option, int *value, size_t *size);
        int zmq_connect(void *socket, const char *endpoint);
        int zmq_socket_monitor(void *socket, const char *endpoint, int events);
        int zmq_send(void *socket, const char *frame, size_t size, int flags);
        int zmq_recv(void *socket, char *frame, size_t size, int flags);
        int zmq_poll(item *items, int count, long timeout);
        int zmq_close(void *socket);
        C;

    private static ?\FFI $library = null;
    private static ?\FFI\CData $room = null;

    public static function library(): \FFI
    {
        if (self::$library === null) {
            // PHP unloads its libraries when a script ends, which crashes a thread of libzmq that still runs.
            \FFI::cdef('void *dlopen(const char *name, int flags);')->dlopen(self::FILE, self::RTLD_NOW | self::RTLD_NODELETE);
            self::$library = \FFI::cdef(self::DECLARATIONS, self::FILE);
        }
        return self::$library;
    }

    public static function option(\FFI\CData $socket, int $name, int|string $value): void
    {
        $value = is_int($value) ? pack('l', $value) : $value;
        self::library()->zmq_setsockopt($socket, $name, $value, strlen($value));
    }

    /** The frames of one message; null when there is none. */
    public static function receive(\FFI\CData $socket): ?array
    {
        $library = self::library();
        self::$room ??= $library->new('char[' . self::FRAME_MAX . ']');
        [$more, $width, $frames] = [$library->new('int'), $library->new('size_t'), []];
        $width->cdata = 4;
        do {
            $size = $library->zmq_recv($socket, self::$room, self::FRAME_MAX, self::DONTWAIT);
            if ($size < 0) {
                return null;
            }
            $frames[] = \FFI::string(self::$room, $size);
            $library->zmq_getsockopt($socket, self::RCVMORE, \FFI::addr($more), \FFI::addr($width));
        } while ($more->cdata);
        return $frames;
    }

    /** Wait until one of the sockets, or `$fd`, can be read; returns whether `$fd` can. */
    public static function wait(array $sockets, float $seconds, ?int $fd = null): bool
    {
        $count = count($sockets) + ($fd === null ? 0 : 1);
        $items = self::library()->new('item[' . ($count + 1) . ']');
        foreach ($sockets as $i => $socket) {
            [$items[$i]->socket, $items[$i]->events] = [$socket, 1];
        }
        if ($fd !== null) {
            [$items[$count - 1]->fd, $items[$count - 1]->events] = [$fd, 1];
        }
        self::library()->zmq_poll($items, $count, (int) ($seconds * 1000) + 1);
        return $fd !== null && $items[$count - 1]->revents !== 0;
    }
}

/** A socket for one attempt, because what is queued for this life of the node must never reach the next. */
final class Link
{
    private const PATIENCE_S = 5;
    private const LARGE = 65536;
    private const BESIDE = "\x81\x06\x91\x00"; // meta: the first attachment is ours
    private const BODY = "\xd5\x03\x00\x00"; // and is the body
    private const NEEDS_CREDIT = [Kind::CALL, Kind::CAST, Kind::EVENT];
    private static int $monitors = 0;

    public readonly \FFI\CData $socket;
    public readonly \FFI\CData $watch;
    public readonly array $welcome;
    public bool $isClosed = false;
    public int $posted = 0; // the total of casts and events
    public int $confirmed = 0; // the part of that total that is confirmed, or reported as lost
    public array $offered = []; // by id: the SUBSCRIBEs that the node has accepted, and has not ended
    public array $unread = []; // the rest of the last batch, from its end
    public bool $isEnding = false;
    private bool $isPaused = false;
    private readonly int $epoch;
    private array $granted = [0, 0];
    private array $sent = [0, 0];
    private array $waiting = [];

    /** `$curve` are options of the socket, or none. */
    public function __construct(\FFI\CData $context, string $endpoint, array $hello, array $curve)
    {
        $zmq = Zmq::library();
        $this->epoch = $hello['epoch'];
        $this->socket = $zmq->zmq_socket($context, Zmq::DEALER);
        $this->watch = $zmq->zmq_socket($context, Zmq::PAIR);
        $options = [
            Zmq::SNDHWM => 0, // so that sending fails for one reason only: the connection is gone
            Zmq::LINGER => 0,
            Zmq::RECONNECT_IVL => 2 ** 31 - 1,
        ];
        if ($hello['channel'] === 'coordination') { // which tells for all of them that the node is silent
            // Pings and a full queue would end this process.
            $options += [Zmq::RCVHWM => 0, Zmq::HEARTBEAT_IVL => 1000, Zmq::HEARTBEAT_TIMEOUT => 5000];
        }
        foreach ($options + $curve as $name => $value) {
            Zmq::option($this->socket, $name, $value);
        }
        $monitor = 'inproc://monitor-' . ++self::$monitors;
        $zmq->zmq_socket_monitor($this->socket, $monitor, Zmq::OVER);
        $zmq->zmq_connect($this->watch, $monitor);
        $zmq->zmq_connect($this->socket, $endpoint);
        $this->send(Kind::HELLO, '', 0, null, $hello);
        $this->greet($endpoint);
    }

    private function greet(string $endpoint): void
    {
        Zmq::wait([$this->socket, $this->watch], self::PATIENCE_S);
        $answer = $this->receive()[0] ?? [0];
        if ($answer[0] === Kind::WELCOME) {
            $this->welcome = $answer[5];
            $credit = $answer[5]['credit'] ?? [0, 0];
            $this->granted = $credit === [0, 0] ? [INF, INF] : $credit;
            return;
        }
        $this->close();
        throw new Failure($answer[0] === Kind::REFUSED
            ? ['code' => $answer[5]['code'], 'message' => $answer[5]['reason']]
            : ['code' => 'unreachable', 'message' => "$endpoint does not answer, or does not admit our key"]);
    }

    public function hasCredit(): bool
    {
        return !$this->isPaused && $this->sent[0] < $this->granted[0] && $this->sent[1] < $this->granted[1];
    }

    public function setPaused(bool $isPaused): void
    {
        $this->isPaused = $isPaused;
        $this->pump();
    }

    public function backlog(): int
    {
        return count($this->waiting);
    }

    public function leave(): void
    {
        Zmq::option($this->socket, Zmq::LINGER, 1000);
        $this->send(Kind::BYE, '', 0, null, ['reason' => 'done']);
        $this->close();
    }

    public function close(): void
    {
        $this->isClosed = true;
        Zmq::library()->zmq_socket_monitor($this->socket, null, 0); // first: with nobody at its end it would wait for ever
        Zmq::library()->zmq_close($this->watch);
        Zmq::library()->zmq_close($this->socket);
    }

    /** The envelopes of one message; null when there is none. What cannot be read is dropped, and nothing is answered. */
    public function receive(): ?array
    {
        $frames = Zmq::receive($this->socket);
        if ($frames === null) {
            return null;
        }
        $envelopes = [];
        try {
            foreach ($frames[0][0] === "\x01" ? MessagePack::decode(substr($frames[0], 1)) : [] as $envelope) {
                if (($envelope[2] ?? 0) instanceof Unsigned) {
                    $envelope[2] = $envelope[2]->bits; // `transmit` writes an id as unsigned
                }
                $envelopes[] = self::whole(array_slice($envelope, 0, 6), array_slice($frames, 1));
            }
        } catch (\Throwable) {
        }
        return $envelopes;
    }

    /** Throws at once if the body cannot be encoded. */
    public function send(int $kind, string $to, int $id, ?float $deadline, mixed $body): void
    {
        $envelope = [$kind, $to, $id, $deadline, MessagePack::encode($body)];
        if (in_array($kind, self::NEEDS_CREDIT, true)) {
            $this->waiting[] = $envelope;
            $this->pump();
        } else {
            $this->transmit(...$envelope);
        }
    }

    public function grant(int $epoch, int $messages, int $bytes): void
    {
        if ($epoch === $this->epoch) {
            $this->granted = [max($this->granted[0], $messages), max($this->granted[1], $bytes)];
            $this->pump();
        }
    }

    private function pump(): void
    {
        while ($this->waiting && $this->hasCredit()) {
            $octets = $this->transmit(...array_shift($this->waiting));
            $this->sent[0] += $octets > 0 ? 1 : 0; // the node returns no credit for an expired call
            $this->sent[1] += $octets;
        }
    }

    /** `$deadline` is when nobody waits any more; what is left is written as the envelope leaves. */
    private function transmit(int $kind, string $to, int $id, ?float $deadline, string $packed): int
    {
        $left = $deadline === null ? 0 : (int) ceil(($deadline - microtime(true)) * 1000);
        if ($this->isClosed || ($deadline !== null && $left <= 0)) {
            return 0;
        }
        $beside = strlen($packed) >= self::LARGE;
        $frame = "\x01\x91\x96" . MessagePack::encode($kind) . MessagePack::encode($to);
        $frame .= pack('CJ', 0xcf, $id) . MessagePack::encode($left); // a node's ids go up to 2^64 - 1
        $frame .= $beside ? self::BESIDE . self::BODY : "\xc0" . $packed;
        $frames = $beside ? [$frame, $packed] : [$frame];
        foreach ($frames as $i => $each) {
            $more = $i + 1 < count($frames) ? Zmq::SNDMORE : 0;
            Zmq::library()->zmq_send($this->socket, $each, strlen($each), Zmq::DONTWAIT | $more);
        }
        return array_sum(array_map(strlen(...), $frames));
    }

    /** Put what came beside the batch into the body. */
    private static function whole(array $envelope, array $beside): array
    {
        if (!is_array($envelope[4] ?? null) || !isset($envelope[4][6])) {
            return $envelope;
        }
        $parts = array_map(fn($index) => $beside[$index], $envelope[4][6]);
        $body = $envelope[5];
        if ($body instanceof Extension && $body->type === 3) {
            $body = MessagePack::decode(array_splice($parts, unpack('n', $body->data)[1], 1)[0]);
        }
        $envelope[5] = self::fill($body, $parts);
        return $envelope;
    }

    private static function fill(mixed $value, array $parts): mixed
    {
        return match (true) {
            is_array($value) => array_map(fn($item) => self::fill($item, $parts), $value),
            $value instanceof Extension && $value->type === 1 => new Octets($parts[unpack('n', $value->data)[1]]),
            default => $value,
        };
    }
}
