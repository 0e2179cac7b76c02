# Does what it is told on standard input, and says what happened: see ../README.md.
use v5.36;
use FindBin;
use lib $FindBin::Bin;
use Fdn;
use MessagePack qw(encode decode);

$| = 1;
my $client;
my %calls;    # command id to id of the call

my %samples = ( fraction => 0.75, object => bless( {}, 'Order' ), cycle => [] );
push @{ $samples{cycle} }, $samples{cycle};

sub say_that (%line) { say unpack 'H*', encode( \%line ) }

# What became of a command: what a call hears.
sub answer ($id) {
    return sub ( $kind, $body ) {
        return say_that( re => $id, item  => $body ) if $kind == Fdn::ITEM;
        return say_that( re => $id, error => $body ) if $kind == Fdn::ERROR;
        say_that( re => $id, ok => $kind == Fdn::LAST ? 'end' : $body );
    };
}

my %commands = (
    connect => sub ( $id, $told ) {
        $client->close if $client;
        undef $client;
        my $keys = $told->{keys};
        $client = Fdn->connect(
            $told->{endpoints}, cluster => $told->{cluster}, name => $told->{name} // 'perl',
            on_connected => sub ($node) { say_that( connected => { node => $node->{node}, name => $node->{name} } ) },
            on_lost      => sub ($why) { say_that( lost => $why ) },
            keys => $keys && { public => ${ $keys->{public} }, secret => ${ $keys->{secret} }, nodes => [ unpack '(a32)*', ${ $keys->{nodes} } ] },
        );
        say_that( re => $id, ok => { map { $_ => $client->{node}{$_} } qw(node name) } );
    },
    call => sub ( $id, $told ) {
        my %options = ( channel => $told->{channel}, timeout_s => ( $told->{timeout_ms} // 5000 ) / 1000 );
        $calls{$id} = $client->begin( $told->{to}, $told->{body}, answer($id), %options );
    },
    cancel => sub ( $id, $told ) {
        $client->cancel( $calls{ $told->{of} } );
        say_that( re => $id, ok => undef );
    },
    publish => sub ( $id, $told ) {
        $client->publish( $told->{to}, $told->{body} );
        say_that( re => $id, ok => undef );
    },
    subscribe => sub ( $id, $told ) {
        my $heard = sub ($event) { say_that( re => $id, event => $event->{body}, to => $event->{to} ) };
        $client->subscribe( $told->{to}, $told->{queue}, $heard, answer($id) );
    },
    serve => sub ( $id, $told ) {
        my $handler = sub ($body) {
            Time::HiRes::sleep(0.05) if $told->{as} eq 'slow';
            return $told->{as} eq 'sample' ? $samples{$body} // die "no such sample\n" : $body;
        };
        $client->serve( $told->{to}, $handler, answer($id), $told->{pattern} && { pattern => $told->{pattern} } );
    },
    nothing => sub ( $id, $told ) { say_that( re => $id, ok => undef ) },
    bye     => sub ( $id, $told ) {
        $client->close;
        say_that( re => $id, ok => undef );
        exit;
    },
);
$commands{stream} = $commands{call};

my $lines = '';
while (1) {
    next if $client && !$client->poll( fileno STDIN );
    sysread( STDIN, $lines, 65536, length $lines ) or last;
    while ( $lines =~ s/^([0-9a-f]*)\n// ) {
        my $told = decode( pack 'H*', $1 );
        eval { $commands{ $told->{do} }->( $told->{id}, $told ); 1 }
          or say_that( re => $told->{id}, error => ref $@ ? $@ : { code => 'error', message => "$@" } );
    }
}
