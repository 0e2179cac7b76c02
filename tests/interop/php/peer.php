<?php
// Does what it is told on standard input, and says what happened: see ../README.md.
declare(strict_types=1);

use Fdn\{Client, Failure, Kind, MessagePack};

require __DIR__ . '/Client.php';

function say(array $line): void
{
    fwrite(STDOUT, bin2hex(MessagePack::encode($line)) . "\n");
}

/** What became of a command: what a call hears. */
function answer(int $id): Closure
{
    return fn(int $kind, mixed $body) => say(['re' => $id] + match ($kind) {
        Kind::ITEM => ['item' => $body],
        Kind::ERROR => ['error' => $body],
        Kind::END => ['ok' => 'end'],
        default => ['ok' => $body],
    });
}

function sample(string $name): mixed
{
    $cycle = new stdClass();
    $cycle->next = $cycle;
    return match ($name) {
        'fraction' => 0.75,
        'object' => new DateTime(),
        'cycle' => $cycle,
    };
}

function who(array $node): array
{
    return ['node' => $node['node'], 'name' => $node['name']];
}

function connect(array $told): Client
{
    $keys = $told['keys'] ?? null;
    return new Client(
        $told['endpoints'],
        cluster: $told['cluster'],
        name: $told['name'] ?? 'php',
        keys: $keys ? ['nodes' => str_split($keys['nodes']->octets, 32)] + array_map(fn($key) => $key->octets, $keys) : null,
        onConnected: fn($node) => say(['connected' => who($node)]),
        onLost: fn($why) => say(['lost' => $why]),
    );
}

function obey(?Client &$client, int $id, array $told): void
{
    static $calls = []; // command id to id of the call
    $body = $told['body'] ?? null;
    switch ($told['do']) {
        case 'connect':
            $client?->close();
            $client = null;
            $client = connect($told);
            say(['re' => $id, 'ok' => who($client->node)]);
            return;
        case 'call':
        case 'stream':
            $timeout = ($told['timeout_ms'] ?? 5000) / 1000;
            $calls[$id] = $client->begin($told['to'], $body, answer($id), $told['channel'] ?? 'data', $timeout);
            return;
        case 'subscribe':
            $heard = fn($subject, $body) => say(['re' => $id, 'event' => $body, 'to' => $subject]);
            $client->subscribe($told['to'], $heard, $told['queue'] ?? '', answer($id));
            return;
        case 'serve':
            $handler = match ($told['as']) {
                'sample' => sample(...),
                'slow' => fn() => usleep(50_000),
                default => fn($body) => $body,
            };
            $client->serve($told['to'], $handler, answer($id), array_intersect_key($told, ['pattern' => true]));
            return;
        case 'cancel':
            $client->cancel($calls[$told['of']]);
            break;
        case 'publish':
            $client->publish($told['to'], $body);
            break;
        case 'bye':
            $client->close();
    }
    say(['re' => $id, 'ok' => null]);
    if ($told['do'] === 'bye') {
        exit(0);
    }
}

$client = null;
$lines = '';
stream_set_blocking(STDIN, false);
while (!feof(STDIN)) {
    $client ? $client->poll(0) : Fdn\Zmq::wait([], 1, 0);
    while (($part = fread(STDIN, 65536)) !== false && $part !== '') {
        $lines .= $part;
    }
    while (($end = strpos($lines, "\n")) !== false) {
        $told = MessagePack::decode(hex2bin(substr($lines, 0, $end)));
        $lines = substr($lines, $end + 1);
        try {
            obey($client, $told['id'], $told);
        } catch (Failure $failure) {
            say(['re' => $told['id'], 'error' => $failure->body]);
        }
    }
}
