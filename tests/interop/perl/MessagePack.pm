# MessagePack, as much of it as the wire of fdn needs. A string is text, a reference to one is octets, true and false are
# JSON::PP's, and an extension is an object with `type` and `data`.
package MessagePack;
use v5.36;
use B          ();
use Encode     ();
use JSON::PP   ();
use Exporter 'import';
our @EXPORT_OK = qw(encode decode);

use constant DEPTH_MAX => 128;

# Dies for a value that would not arrive equal.
sub encode ( $value, $depth = 0 ) {
    no warnings 'recursion';
    die "the value is nested deeper than @{[DEPTH_MAX]}\n" if $depth > DEPTH_MAX;
    return "\xc0" unless defined $value;
    my $kind = ref $value;
    return $value ? "\xc3" : "\xc2" if $kind eq 'JSON::PP::Boolean';
    return head( length $$value, 0, 0, 0xc4 ) . $$value if $kind eq 'SCALAR';
    return head( scalar @$value, 0x90, 16, 0xdb ) . join '', map { encode( $_, $depth + 1 ) } @$value if $kind eq 'ARRAY';
    return head( scalar keys %$value, 0x80, 16, 0xdd ) . join '', map { text($_) . encode( $value->{$_}, $depth + 1 ) } sort keys %$value
      if $kind eq 'HASH';
    return extension($value) if $kind eq 'MessagePack::Extension';
    die "$kind has no form in MessagePack\n" if $kind;
    my $flags = B::svref_2object( \$value )->FLAGS;
    return text($value) if $flags & B::SVf_POK;
    return $flags & B::SVf_IOK ? integer($value) : pack 'Cd>', 0xcb, $value;
}

# The header of a size: in one octet below `limit`, else `first` and 8 bits (if there is such a header), 16 or 32.
sub head ( $size, $small, $limit, $first ) {
    return pack 'C', $small | $size if $size < $limit;
    return pack 'CC', $first, $size if $size < 0x100 && $first != 0xdb && $first != 0xdd;
    return $size < 0x10000 ? pack 'Cn', $first + 1, $size : pack 'CN', $first + 2, $size;
}

sub text ($characters) {
    my $octets = Encode::encode( 'UTF-8', $characters );
    return head( length $octets, 0xa0, 32, 0xd9 ) . $octets;
}

sub integer ($value) {
    return pack 'c', $value if $value >= -32 && $value < 128;
    return pack 'Cq>', 0xd3, $value if $value < 0;
    return $value < 0x100 ? pack 'CC', 0xcc, $value : $value < 0x10000 ? pack 'Cn', 0xcd, $value : pack 'CQ>', 0xcf, $value;
}

sub extension ($value) {
    return head( length $value->{data}, 0, 0, 0xc7 ) . pack( 'c', $value->{type} ) . $value->{data};
}

# The value that begins at $$at, which then stands behind it. Dies when the octets are none.
sub decode ( $octets, $at = \( my $begin = 0 ), $depth = 0 ) {
    die "nested deeper than @{[DEPTH_MAX]}\n" if $depth > DEPTH_MAX;
    my $number = sub ( $template, $size ) { unpack $template, take( $octets, $at, $size ) };
    my $size   = sub ($width) { $number->( { 1 => 'C', 2 => 'n', 4 => 'N' }->{$width}, $width ) };
    my $string = sub ($length) { Encode::decode( 'UTF-8', take( $octets, $at, $length ), Encode::FB_CROAK ) };
    my $binary = sub ($length) { \( my $held = take( $octets, $at, $length ) ) };
    my $array  = sub ($count) { [ map { decode( $octets, $at, $depth + 1 ) } 1 .. $count ] };
    my $map    = sub ($count) {
        my %held;
        for ( 1 .. $count ) {
            my $key = decode( $octets, $at, $depth + 1 );
            $held{ ref $key ? "$key" : $key // '' } = decode( $octets, $at, $depth + 1 );
        }
        return \%held;
    };
    my $extension = sub ($length) {
        my $type = $number->( 'c', 1 );
        return bless { type => $type, data => take( $octets, $at, $length ) }, 'MessagePack::Extension';
    };

    my $head = $size->(1);
    return $head                      if $head < 0x80;
    return $map->( $head & 0x0f )     if $head < 0x90;
    return $array->( $head & 0x0f )   if $head < 0xa0;
    return $string->( $head & 0x1f )  if $head < 0xc0;
    return $head - 0x100              if $head >= 0xe0;
    return undef                      if $head == 0xc0;
    return $head == 0xc3 ? JSON::PP::true : JSON::PP::false if $head == 0xc2 || $head == 0xc3;
    return $binary->( $size->( 1 << $head - 0xc4 ) )        if $head >= 0xc4 && $head <= 0xc6;
    return $extension->( $size->( 1 << $head - 0xc7 ) )     if $head >= 0xc7 && $head <= 0xc9;
    return $extension->( 1 << $head - 0xd4 )                if $head >= 0xd4 && $head <= 0xd8;
    return $string->( $size->( 1 << $head - 0xd9 ) )        if $head >= 0xd9 && $head <= 0xdb;
    return $array->( $size->( 2 << $head - 0xdc ) )         if $head == 0xdc || $head == 0xdd;
    return $map->( $size->( 2 << $head - 0xde ) )           if $head == 0xde || $head == 0xdf;
    my %numbers = (
        0xca => [ 'f>', 4 ], 0xcb => [ 'd>', 8 ], 0xcc => [ 'C', 1 ],  0xcd => [ 'n', 2 ],  0xce => [ 'N', 4 ],
        0xcf => [ 'Q>', 8 ], 0xd0 => [ 'c', 1 ],  0xd1 => [ 's>', 2 ], 0xd2 => [ 'l>', 4 ], 0xd3 => [ 'q>', 8 ],
    );
    return $number->( @{ $numbers{$head} // die "octet 0xc1 is never used\n" } );
}

sub take ( $octets, $at, $size ) {
    die "$size octets announced beyond the end\n" if $size > length($octets) - $$at;
    $$at += $size;
    return substr $octets, $$at - $size, $size;
}

1;
