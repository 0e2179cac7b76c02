<?php
// A client of fdn, written from docs/spec/0001-wire.md: libzmq by FFI, one thread, no windows for streams.
//
//   $client = new Fdn\Client(['tcp://127.0.0.1:7400'], cluster: 'fdn');
//   echo $client->call('math.add', ['a' => 2, 'b' => 3]);
//   $client->subscribe('orders.>', fn($subject, $body) => print("$subject\n"));
//   while (true) $client->poll();
//
// Only a program that serves or subscribes needs that loop. Every request first reads the connections, and replaces a
// lost node. Handlers therefore run inside any request.
declare(strict_types=1);

namespace Fdn;

require_once __DIR__ . '/MessagePack.php';
require_once __DIR__ . '/Link.php';

/** What went wrong, as the body of ERROR says it: `code`, `message`, `hint`, ... */
final class Failure extends \Exception
{
    public function __construct(public readonly array $body)
    {
        parent::__construct($body['message'] ?? '');
    }
}

final class Client
{
    private const REDIAL_S = 0.2;
    private const RESUBSCRIBE_S = 1;
    private const STALL_S = 30; // the longest wait for credit, or for a confirmation
    private const QUEUE_MAX = 65536; // messages that wait for credit
    private const TURN_S = 0.02; // of one connection, so that a backlog does not hide the notice of a drain
    private const STAMPS_MAX = 65536;
    private const META_ORIGIN = 7, META_STAMP = 31;

    private static ?array $open = null; // by id: each open client, and the id of its process

    public array $node = [];
    private readonly string $id;
    private ?\FFI\CData $context;
    private int $lastId;
    private int $epoch;
    private ?string $nodeKey = null;
    private float $redialAt = 0;
    /** @var array<string, Link> by channel */
    private array $links = [];
    /** @var array<string, Link> the connections to the draining node that the client is leaving */
    private array $former = [];
    private ?array $notice = null; // that the present node drains
    private int $forwarding = 0; // the former connections whose casts or events are still on their way
    private readonly \SplQueue $held; // messages of the next node, which wait until the former node has sent its last one
    private array $stamps = []; // of the latest events that both nodes may send
    private array $calls = []; // by id: [link, deadline, heard]
    private array $offers = []; // by id: [channel, to, body, handler], said again to the next node
    private array $dueAt = []; // by id: the time of an offer's next SUBSCRIBE
    private int $depth = 0; // above 0 inside a handler
    private ?Failure $failure = null; // why no node is connected
    private ?Failure $loss = null; // of casts or events, since the last flush
    private string $lastReport = '';
    private bool $isExiting = false;

    /** `$keys`: public and secret, 32 octets each, and nodes, a list of the public keys that the nodes may have. */
    public function __construct(
        private array $endpoints,
        private readonly string $cluster = 'fdn',
        private readonly string $name = 'php',
        private readonly ?array $keys = null,
        private readonly ?\Closure $onConnected = null,
        private readonly ?\Closure $onLost = null,
    ) {
        $this->id = $name . '-' . bin2hex(random_bytes(8));
        $this->lastId = random_int(0, 1 << 47); // a late answer to an earlier life meets nobody
        $this->epoch = (int) (microtime(true) * 1000);
        $this->held = new \SplQueue();
        $this->context = Zmq::library()->zmq_ctx_new();
        try {
            $this->dialAny();
        } catch (Failure $failure) {
            $this->close();
            throw $failure;
        }
        if (self::$open === null) { // registered in two steps, it runs after the script's own shutdown functions
            register_shutdown_function(register_shutdown_function(...), self::closeAll(...));
        }
        self::$open[$this->id] = [$this, getmypid()];
    }

    /** Ask, and go on: `$heard(KIND, BODY)` hears ITEMs, and then one REPLY, END or ERROR. Returns the call's id. */
    public function begin(string $to, mixed $body, \Closure $heard, string $channel = 'data', float $timeout = 5): int
    {
        return $this->ask($this->ready($channel), $to, $body, $timeout, $heard);
    }

    /** Ask, and wait for the answer. */
    public function call(string $to, mixed $body = null, string $channel = 'data', float $timeout = 5): mixed
    {
        $answer = null;
        $this->begin($to, $body, function (...$said) use (&$answer) { $answer = $said; }, $channel, $timeout);
        while ($answer === null) {
            $this->poll();
        }
        return $answer[0] === Kind::ERROR ? throw new Failure($answer[1]) : $answer[1];
    }

    public function cancel(int $id, string $code = 'cancelled'): void
    {
        [$link, , $heard] = $this->calls[$id] ?? [null, null, null];
        if ($heard !== null) {
            unset($this->calls[$id]);
            $link->send(Kind::CANCEL, '', $id, null, null);
            $heard(Kind::ERROR, ['code' => $code, 'message' => "the call was given up: $code"]);
        }
    }

    /** Sends an event at most once. Waits for credit, except inside a handler, and throws if it cannot send. */
    public function publish(string $subject, mixed $body): void
    {
        $this->post('events', Kind::EVENT, $subject, $body);
    }

    /** Sends a call without an answer, with the guarantees of `publish`. */
    public function cast(string $to, mixed $body = null): void
    {
        $this->post('data', Kind::CAST, $to, $body);
    }

    /** Waits until the node has all earlier casts and events. Throws if a message since the last flush may be lost. */
    public function flush(): void
    {
        array_map($this->confirm(...), $this->allLinks());
        if ($loss = $this->loss) {
            $this->loss = null;
            throw $loss;
        }
    }

    /** `$handler(SUBJECT, BODY)` hears events, `$known(KIND, BODY)` once that the node has answered. */
    public function subscribe(string $pattern, \Closure $handler, string $queue = '', ?\Closure $known = null): void
    {
        $this->offer(['events', $pattern, ['queue' => $queue], $handler], $known);
    }

    /** `$handler(BODY)` returns the answer, or throws. `$options` are those of sections 4.7 and 4.24. */
    public function serve(string $name, \Closure $handler, ?\Closure $known = null, ?array $options = null): void
    {
        $this->offer(['data', $name, $options ?: null, $handler], $known);
    }

    /** Wait until something comes, a deadline passes, or `$fd` can be read; returns whether it can. */
    public function poll(?int $fd = null): bool
    {
        $this->restore();
        $next = min([INF, ...array_column($this->calls, 1)]) - microtime(true);
        $next = array_filter(array_column($this->allLinks(), 'unread')) ? 0 : $next;
        $sockets = array_merge(...array_map(fn($link) => [$link->socket, $link->watch], $this->allLinks()));
        $ready = Zmq::wait($sockets, max(0, min(self::REDIAL_S, $next)), $fd);
        $this->readAll();
        return $ready;
    }

    /** Flushes, and says BYE. Throws if the node does not confirm the remaining casts and events. */
    public function close(): void
    {
        $this->loss = null; // an earlier loss is in the error log already
        try {
            $this->flush();
        } finally {
            foreach ($this->allLinks() as $link) {
                $this->reportUnconfirmed($link, 'a handler sent them while the client closed');
                $link->leave();
            }
            $this->links = $this->former = [];
            $this->redialAt = INF;
            $this->failure = new Failure(['code' => 'cancelled', 'message' => 'the client is closed']);
            if ($this->context !== null) {
                Zmq::library()->zmq_ctx_term($this->context); // waits until BYE has left
            }
            $this->context = null;
            unset(self::$open[$this->id]);
        }
    }

    /** Closes the clients that the script has left open. No further handler runs. */
    private static function closeAll(): void
    {
        foreach (self::$open as [$client, $pid]) {
            $client->isExiting = true;
            try {
                $pid === getmypid() && $client->close();
            } catch (Failure) { // the error log has the loss
            }
        }
    }

    /** Coordination is last: its end hides the other channels' last answers, and fails a worker's open runs. */
    private function allLinks(): array
    {
        return array_reverse([...array_values($this->links), ...array_values($this->former)]);
    }

    /** Returns a channel's connection. The node may have gone while the program was busy. */
    private function ready(string $channel): Link
    {
        if ($this->depth === 0) {
            $this->readAll();
        }
        $this->restore();
        $link = $this->linkOf($channel);
        if ($link->backlog() >= self::QUEUE_MAX) {
            throw new Failure(['code' => 'overloaded', 'message' => self::QUEUE_MAX . ' messages wait for credit']);
        }
        return $link;
    }

    private function linkOf(string $channel): Link
    {
        if (!$this->links) {
            throw $this->failure;
        }
        try {
            return $this->links[$channel] ?? $this->dial($channel, $this->node['endpoints'][$channel]);
        } catch (Failure $failure) {
            $this->lost($failure->getMessage());
            throw $failure;
        }
    }

    private function ask(Link $link, string $to, mixed $body, float $timeout, \Closure $heard): int
    {
        $deadline = microtime(true) + $timeout;
        $link->send(Kind::CALL, $to, ++$this->lastId, $deadline, $body);
        $this->calls[$this->lastId] = [$link, $deadline, $heard];
        return $this->lastId;
    }

    private function post(string $channel, int $kind, string $to, mixed $body): void
    {
        $deadline = microtime(true) + self::STALL_S;
        while (!($link = $this->ready($channel))->hasCredit() && $this->depth === 0) {
            if (microtime(true) >= $deadline) {
                throw new Failure(['code' => 'overloaded', 'message' => 'the node gave no credit for ' . self::STALL_S . ' s']);
            }
            $this->poll();
        }
        $link->send($kind, $to, 0, null, $body);
        $link->posted++;
    }

    /** The node answers a ping after it has taken the connection's earlier messages. */
    private function confirm(Link $link): void
    {
        $posted = $link->posted;
        if ($link->confirmed < $posted) {
            $this->ask($link, 'fdn.node.ping', null, self::STALL_S, fn($kind, $body) => $kind === Kind::ERROR
                ? $this->reportUnconfirmed($link, $body['message'])
                : $link->confirmed = max($link->confirmed, $posted));
        }
        while ($link->confirmed < $posted) {
            $this->poll();
        }
    }

    private function reportUnconfirmed(Link $link, string $reason): void
    {
        if ($count = $link->posted - $link->confirmed) {
            $link->confirmed = $link->posted;
            $this->report($message = "$count casts or events may not have arrived: $reason");
            $this->loss = new Failure(['code' => 'unreachable', 'message' => $message]);
        }
    }

    private function report(string $line): void
    {
        if ($line !== $this->lastReport) {
            error_log("fdn: $line");
        }
        $this->lastReport = $line;
    }

    private function readAll(): void
    {
        $this->depth++;
        try {
            array_map($this->read(...), $this->allLinks());
            $this->depth === 1 && $this->handOver();
            while (count($this->held) > ($this->formerSends() ? self::QUEUE_MAX : 0)) {
                $this->deliver(...$this->held->dequeue());
            }
            foreach ($this->calls as $id => [$link, $deadline]) {
                if ($deadline <= microtime(true) && !$link->unread) {
                    $this->cancel($id, 'deadline_exceeded');
                }
            }
        } finally {
            $this->depth--;
        }
    }

    private function read(Link $link, float $seconds = self::TURN_S): void
    {
        $endsAt = microtime(true) + $seconds;
        while (!$link->isClosed && (!$link->unread || microtime(true) < $endsAt)) {
            if ($link->unread) {
                $this->onEnvelope($link, ...array_pop($link->unread));
            } elseif (($envelopes = $link->receive()) !== null) {
                $link->unread = array_reverse($envelopes);
            } else {
                Zmq::receive($link->watch) !== null && $this->onEnd($link, 'the connection was closed');
                return;
            }
        }
    }

    /** Reads what the node has sent on its other connections, and then leaves it. */
    private function onEnd(Link $link, string $reason): void
    {
        $link->isEnding = true;
        foreach (array_reverse($this->isFormer($link) ? $this->former : $this->links) as $other) {
            $other->isEnding || $this->read($other, INF);
        }
        $link->isClosed || $this->lost($reason, $link);
    }

    /** Which node listens at an address is not known beforehand, so neither is its key. */
    private function dialAny(bool $skipsLast = false): void
    {
        $failure = new Failure(['code' => 'unreachable', 'message' => 'no other node is known']);
        foreach (array_slice($this->endpoints, 0, $skipsLast ? -1 : null) as $endpoint) {
            $this->endpoints[] = array_shift($this->endpoints); // after a loss, this node is the last to try
            foreach ($this->keys['nodes'] ?? [null] as $this->nodeKey) {
                try {
                    $this->node = $this->dial('coordination', $endpoint)->welcome['identity'];
                    $this->lastReport = '';
                    $this->onConnected?->__invoke($this->node);
                    return;
                } catch (Failure $failure) {
                }
            }
        }
        throw $failure;
    }

    /** Dials coordination if it is lost, and then sends each SUBSCRIBE that is due (section 9.3). */
    private function restore(): void
    {
        if (!$this->links && microtime(true) < $this->redialAt) {
            return;
        }
        try {
            $this->links || $this->dialAny();
            foreach ($this->dueAt as $id => $dueAt) {
                $dueAt <= microtime(true) && !($this->isConsumer($id) && $this->formerOf($id)) && $this->offerAgain($id);
            }
        } catch (Failure $failure) {
            $this->failure = $failure;
            $this->redialAt = microtime(true) + self::REDIAL_S;
        }
    }

    private function dial(string $channel, string $endpoint): Link
    {
        $hello = [
            'versions' => [1, 1], 'cluster' => $this->cluster, 'channel' => $channel, 'epoch' => ++$this->epoch,
            'role' => 'client', 'features' => ['attachments', 'handover'],
            'identity' => ['node' => $this->id, 'name' => $this->name],
        ];
        $curve = $this->nodeKey === null ? [] : [
            Zmq::CURVE_SERVERKEY => $this->nodeKey,
            Zmq::CURVE_PUBLICKEY => $this->keys['public'],
            Zmq::CURVE_SECRETKEY => $this->keys['secret'],
        ];
        $link = new Link($this->context, $endpoint, $hello, $curve);
        $link->setPaused($this->forwarding > 0 && $channel !== 'coordination');
        return $this->links[$channel] = $link;
    }

    /** Ends all connections to the node of `$broken`; by default, to the present node. */
    private function lost(string $reason, ?Link $broken = null): void
    {
        $isFormer = $this->isFormer($broken);
        foreach ($isFormer ? $this->former : $this->links as $link) {
            $link->close();
            $this->reportUnconfirmed($link, $reason);
        }
        $calls = array_filter($this->calls, fn($call) => $call[0]->isClosed);
        $this->calls = array_diff_key($this->calls, $calls);
        if ($isFormer) {
            $this->former = [];
        } else {
            $this->links = [];
            $this->notice = null;
            $this->dueAt = array_fill_keys(array_keys($this->offers), 0);
            $this->failure = new Failure(['code' => 'unreachable', 'message' => $reason]);
            $this->onLost?->__invoke($reason);
        }
        foreach ($calls as [, , $heard]) {
            $heard(Kind::ERROR, ['code' => 'unreachable', 'message' => $reason]);
        }
    }

    /** Takes the next step away from a draining node (section 6.4). */
    private function handOver(): void
    {
        if (!$this->former) {
            $this->notice !== null && !array_intersect_key($this->offers, $this->calls) && $this->move();
        } elseif (!$this->formerSends() && !array_filter(array_column($this->calls, 0), $this->isFormer(...))) {
            array_map(fn($link) => $link->leave(), array_reverse($this->former));
            $this->former = [];
        }
    }

    /** Dials another node. If none answers, the client stays, unless its node is about to stop. */
    private function move(): void
    {
        $mayStay = empty($this->notice['stopping']);
        $before = [$this->links, [], $this->endpoints, $this->nodeKey];
        $this->notice = null;
        [$this->former, $this->links] = [$this->links, []];
        try {
            $this->dialAny(skipsLast: true);
        } catch (Failure $failure) {
            $this->failure = $failure;
            if ($mayStay) {
                [$this->links, $this->former, $this->endpoints, $this->nodeKey] = $before;
                return;
            }
        }
        foreach (array_keys($this->offers) as $id) {
            $this->dueAt[$id] = 0;
            $this->isConsumer($id) && $this->drain($id); // two members of its group would take events out of order
        }
        foreach ($this->former as $link) {
            ($link->posted || $link->offered) && $this->awaitForwarding($link);
        }
    }

    /** New messages wait until the former node has passed on the earlier ones. */
    private function awaitForwarding(Link $link): void
    {
        $this->forwarding++;
        $this->ask($link, 'fdn.node.ping', 'waiting', self::STALL_S, function (int $kind, mixed $body) use ($link) {
            if ($kind === Kind::ERROR) {
                $this->reportUnconfirmed($link, $body['message']);
            } else {
                $link->confirmed = $link->posted;
                (array) $body && $this->awaitForwarding($link);
            }
            --$this->forwarding || array_map(fn($each) => $each->setPaused(false), $this->links);
        });
    }

    private function isFormer(?Link $link): bool
    {
        return in_array($link, $this->former, true);
    }

    private function formerSends(): bool
    {
        return (bool) array_filter($this->former, fn($link) => $link->offered);
    }

    /** The former connection that still has this offer. */
    private function formerOf(int $id): ?Link
    {
        $link = $this->former[$this->offers[$id][0]] ?? null;
        return isset($link->offered[$id]) ? $link : null;
    }

    private function isConsumer(int $id): bool
    {
        return str_starts_with($this->offers[$id][1], 'fdn.durable.');
    }

    private function drain(int $id): void
    {
        $this->formerOf($id)?->send(Kind::UNSUBSCRIBE, 'drain', $id, null, null);
    }

    /** The node has accepted, refused or ended a SUBSCRIBE. */
    private function onOffer(Link $link, int $kind, int $id): void
    {
        if ($kind === Kind::REPLY) {
            $link->offered[$id] = true;
            $this->drain($id);
            return;
        }
        unset($link->offered[$id]);
        // BYE must not overtake the last replies.
        $kind === Kind::END && $this->ask($link, 'fdn.node.ping', null, self::STALL_S, fn() => null);
    }

    private function offer(array $offer, ?\Closure $known): void
    {
        [$channel, $to, $body] = $offer;
        $link = $this->ready($channel);
        $this->offers[++$this->lastId] = $offer;
        $this->calls[$this->lastId] = [$link, INF, $known ?? fn() => null];
        $link->send(Kind::SUBSCRIBE, $to, $this->lastId, null, $body);
    }

    /** A node may refuse for a while: it lacks a quorum, or still holds this client's earlier offer. */
    private function offerAgain(int $id): void
    {
        [$channel, $to, $body] = $this->offers[$id];
        $link = $this->linkOf($channel);
        unset($this->dueAt[$id]);
        if ($channel === 'events' && $this->formerOf($id)) {
            $body['moved'] = true;
        }
        $this->calls[$id] = [$link, INF, function (int $kind, mixed $answer) use ($id) {
            if ($kind === Kind::ERROR && $answer['code'] !== 'denied') {
                $this->dueAt[$id] ??= microtime(true) + self::RESUBSCRIBE_S;
            }
        }];
        $link->send(Kind::SUBSCRIBE, $to, $id, null, $body);
    }

    private function onError(int $id, array $body): void
    {
        if ($id === 0) {
            $this->loss = new Failure($body);
            $this->report("the node refused a cast or an event: {$body['message']}");
        } elseif (isset($this->offers[$id])) {
            $this->report("{$this->offers[$id][1]}: {$body['message']}");
        }
    }

    private function onEnvelope(
        Link $link, int $kind, string $to = '', int $id = 0, int $deadline = 0, mixed $meta = null, mixed $body = null,
    ): void {
        switch ($kind) {
            case Kind::REPLY:
            case Kind::END:
            case Kind::ERROR:
                $kind === Kind::ERROR && $this->onError($id, $body);
                isset($this->offers[$id]) && $this->onOffer($link, $kind, $id);
                if (($this->calls[$id][0] ?? null) === $link) {
                    $heard = $this->calls[$id][2];
                    unset($this->calls[$id]);
                    $heard($kind === Kind::END && $body !== null ? Kind::ERROR : $kind, $body);
                }
                break;
            case Kind::ITEM:
                isset($this->calls[$id]) && $this->calls[$id][2]($kind, $body);
                break;
            case Kind::EVENT:
            case Kind::CALL:
            case Kind::CAST:
                $message = [$link, $kind, $to, $id, (array) $meta, $body];
                $mustWait = !$this->isFormer($link) && ($this->formerSends() || count($this->held));
                $mustWait ? $this->held->enqueue($message) : $this->deliver(...$message);
                break;
            case Kind::CORE:
                if ($to === 'fdn.draining' && !$this->isFormer($link)) {
                    $this->notice = (array) $body;
                }
                break;
            case Kind::CREDIT:
                $to === '' && $link->grant(...$body);
                break;
            case Kind::BYE:
                $this->onEnd($link, 'the node said goodbye');
        }
    }

    private function deliver(Link $link, int $kind, string $to, int $id, array $meta, mixed $body): void
    {
        if ($this->isExiting || ($kind === Kind::CALL && $link->isClosed)) {
            return;
        }
        if ($kind !== Kind::EVENT) {
            $this->onCall($link, $kind, $to, $id, $body);
        } elseif (isset($this->offers[$id]) && !$this->isSecondCopy($id, $meta)) {
            $this->offers[$id][3]($to, $body);
        }
    }

    private function isSecondCopy(int $id, array $meta): bool
    {
        if (!isset($meta[self::META_STAMP])) {
            return false;
        }
        $stamp = "$id {$meta[self::META_ORIGIN]} {$meta[self::META_STAMP]}";
        $isKnown = isset($this->stamps[$stamp]);
        $this->stamps[$stamp] = true;
        if (count($this->stamps) > 2 * self::STAMPS_MAX) {
            $this->stamps = array_slice($this->stamps, -self::STAMPS_MAX);
        }
        return $isKnown;
    }

    private function onCall(Link $link, int $kind, string $name, int $id, mixed $body): void
    {
        try {
            foreach ($this->offers as [$channel, $to, , $handler]) {
                if ($channel === 'data' && $to === $name) {
                    $result = $handler($body);
                    $kind === Kind::CALL && $link->send(Kind::REPLY, '', $id, null, $result);
                    return;
                }
            }
            throw new Failure(['code' => 'not_found', 'message' => "nobody serves $name here"]);
        } catch (\Throwable $failure) {
            $error = $failure instanceof Failure ? $failure->body : ['code' => 'error', 'message' => $failure->getMessage()];
            $kind === Kind::CALL
                ? $link->send(Kind::ERROR, '', $id, null, $error)
                : $this->report("a cast to $name failed: {$failure->getMessage()}");
        }
    }
}
