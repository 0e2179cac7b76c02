# A program that never polls. ../README.md describes its commands.
use v5.36;
use FindBin;
use lib "$FindBin::Bin/../perl";
use Fdn;

$| = 1;
my $client = Fdn->connect( \@ARGV, cluster => 'test' );
while ( my $line = <STDIN> ) {
    my ( $verb, $to, $count ) = split ' ', $line;
    exit if $verb eq 'exit';
    my $is_ok = eval { $client->$verb( $verb eq 'flush' ? () : ( $to, $_ ) ) for 0 .. $count - 1; 1 };
    die $@ unless $is_ok || ref $@;
    say $is_ok ? 'ok' : 'failed';
}
$client->close;
