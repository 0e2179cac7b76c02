<?php
// MessagePack, as much of it as the wire of fdn needs. Strings are text, `Octets` are not; arrays are lists or maps, and a
// map without keys is an empty object.
declare(strict_types=1);

namespace Fdn;

final class Octets
{
    public function __construct(public readonly string $octets) {}
}

/** An integer from 2^63 to 2^64 - 1, which no PHP int holds. As a string, it has its decimal digits. */
final class Unsigned implements \Stringable
{
    public function __construct(public readonly int $bits) {}

    public function __toString(): string
    {
        return sprintf('%u', $this->bits);
    }
}

final class Extension
{
    public function __construct(public readonly int $type, public readonly string $data) {}
}

final class MessagePack
{
    private const DEPTH_MAX = 128;
    private const NUMBERS = [
        0xca => ['G', 4], 0xcb => ['E', 8], 0xcc => ['C', 1], 0xcd => ['n', 2], 0xce => ['N', 4], 0xcf => ['J', 8],
        0xd0 => ['c', 1], 0xd1 => ['n', 2], 0xd2 => ['N', 4], 0xd3 => ['J', 8],
    ];

    private int $at = 0;

    private function __construct(private readonly string $octets) {}

    /** Throws InvalidArgumentException for a value that would not arrive equal. */
    public static function encode(mixed $value, int $depth = 0): string
    {
        return match (true) {
            $depth > self::DEPTH_MAX => throw new \InvalidArgumentException('the value is nested too deep'),
            $value === null => "\xc0",
            is_bool($value) => $value ? "\xc3" : "\xc2",
            is_int($value) => self::integer($value),
            is_float($value) => pack('CE', 0xcb, $value),
            is_string($value) => self::head(strlen($value), 0xa0, 32, 0xd9, 0xda) . $value,
            $value instanceof Unsigned => pack('CJ', 0xcf, $value->bits),
            $value instanceof Octets => self::head(strlen($value->octets), 0, 0, 0xc4, 0xc5) . $value->octets,
            $value instanceof Extension =>
                self::head(strlen($value->data), 0, 0, 0xc7, 0xc8) . pack('c', $value->type) . $value->data,
            is_array($value) && array_is_list($value) => self::head(count($value), 0x90, 16, 0, 0xdc)
                . implode('', array_map(fn($item) => self::encode($item, $depth + 1), $value)),
            is_array($value) || self::isRecord($value) => self::map((array) $value, $depth),
            default => throw new \InvalidArgumentException(get_debug_type($value) . ' has no form in MessagePack'),
        };
    }

    /** Whether a value is an object whose public properties are its whole state. */
    private static function isRecord(mixed $value): bool
    {
        return $value instanceof \stdClass || (is_object($value) && (new \ReflectionClass($value))->isUserDefined()
            && count(get_object_vars($value)) === count((array) $value));
    }

    private static function map(array $items, int $depth): string
    {
        $packed = self::head(count($items), 0x80, 16, 0, 0xde);
        foreach ($items as $key => $item) {
            $packed .= self::encode($key) . self::encode($item, $depth + 1);
        }
        return $packed;
    }

    private static function integer(int $value): string
    {
        return match (true) {
            $value >= -32 && $value < 128 => pack('c', $value),
            $value < 0 => pack('CJ', 0xd3, $value),
            $value < 0x100 => pack('CC', 0xcc, $value),
            $value < 0x10000 => pack('Cn', 0xcd, $value),
            default => pack('CJ', 0xcf, $value),
        };
    }

    /** The header of a size: in one octet below `$limit`, else in 8 bits (if there is such a header), 16 or 32. */
    private static function head(int $size, int $small, int $limit, int $first, int $next): string
    {
        return match (true) {
            $size < $limit => chr($small | $size),
            $size < 0x100 && $first > 0 => pack('CC', $first, $size),
            $size < 0x10000 => pack('Cn', $next, $size),
            default => pack('CN', $next + 1, $size),
        };
    }

    /** Throws when the octets are no value. */
    public static function decode(string $octets): mixed
    {
        return (new self($octets))->value(0);
    }

    private function value(int $depth): mixed
    {
        if ($depth > self::DEPTH_MAX) {
            throw new \UnexpectedValueException('nested too deep');
        }
        $head = $this->size(1);
        return match (true) {
            $head < 0x80 => $head,
            $head < 0x90 => $this->pairs($head & 0x0f, $depth),
            $head < 0xa0 => $this->items($head & 0x0f, $depth),
            $head < 0xc0 => $this->text($head & 0x1f),
            $head >= 0xe0 => $head - 0x100,
            $head === 0xc0 => null,
            $head === 0xc2, $head === 0xc3 => $head === 0xc3,
            $head >= 0xc4 && $head <= 0xc6 => new Octets($this->take($this->size(1 << $head - 0xc4))),
            $head >= 0xc7 && $head <= 0xc9 => $this->extension($this->size(1 << $head - 0xc7)),
            $head >= 0xca && $head <= 0xd3 => $this->number($head),
            $head >= 0xd4 && $head <= 0xd8 => $this->extension(1 << $head - 0xd4),
            $head >= 0xd9 && $head <= 0xdb => $this->text($this->size(1 << $head - 0xd9)),
            $head === 0xdc, $head === 0xdd => $this->items($this->size(2 << $head - 0xdc), $depth),
            $head === 0xde, $head === 0xdf => $this->pairs($this->size(2 << $head - 0xde), $depth),
            default => throw new \UnexpectedValueException('octet 0xc1 is never used'),
        };
    }

    private function take(int $size): string
    {
        if ($size > strlen($this->octets) - $this->at) {
            throw new \UnexpectedValueException("$size octets announced beyond the end");
        }
        $this->at += $size;
        return substr($this->octets, $this->at - $size, $size);
    }

    private function size(int $width): int
    {
        return unpack([1 => 'C', 2 => 'n', 4 => 'N'][$width], $this->take($width))[1];
    }

    private function number(int $head): int|float|Unsigned
    {
        [$format, $width] = self::NUMBERS[$head];
        $value = unpack($format, $this->take($width))[1];
        if ($head === 0xcf && $value < 0) {
            return new Unsigned($value);
        }
        $sign = 1 << 8 * $width - 1;
        return ($head === 0xd1 || $head === 0xd2) && $value >= $sign ? $value - 2 * $sign : $value;
    }

    private function text(int $size): string
    {
        $text = $this->take($size);
        return preg_match('//u', $text) ? $text : throw new \UnexpectedValueException('text that is not UTF-8');
    }

    private function extension(int $size): Extension
    {
        $type = unpack('c', $this->take(1))[1];
        return new Extension($type, $this->take($size));
    }

    private function items(int $count, int $depth): array
    {
        $items = [];
        while ($count-- > 0) {
            $items[] = $this->value($depth + 1);
        }
        return $items;
    }

    private function pairs(int $count, int $depth): array|object
    {
        $items = [];
        while ($count-- > 0) {
            $key = $this->value($depth + 1);
            $items[$key] = $this->value($depth + 1);
        }
        return $items ?: (object) [];
    }
}
