<?php
// A program that never polls. ../README.md describes its commands.
declare(strict_types=1);

require __DIR__ . '/../php/Client.php';

$client = new Fdn\Client(array_slice($argv, 1), cluster: 'test');
while (fscanf(STDIN, '%s %s %d', $verb, $to, $count) === 3) {
    $verb === 'exit' && exit();
    try {
        for ($number = 0; $number < $count; $number++) {
            $verb === 'flush' ? $client->flush() : $client->$verb($to, $number);
        }
        echo "ok\n";
    } catch (Fdn\Failure) {
        echo "failed\n";
    }
}
$client->close();
