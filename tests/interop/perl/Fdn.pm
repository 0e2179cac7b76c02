# A client of fdn, written from docs/spec/0001-wire.md: libzmq, one thread, no windows for streams.
#
#   my $client = Fdn->connect( ['tcp://127.0.0.1:7400'], cluster => 'fdn' );
#   say $client->call( 'math.add', { a => 2, b => 3 } );
#   $client->subscribe( 'orders.>', undef, sub ($event) { say $event->{to} } );
#   $client->poll while 1;
#
# Only a program that serves or subscribes needs that loop. Every request first reads the connections, and replaces a
# lost node. Handlers therefore run inside any request.
package Fdn;
use v5.36;
use FFI::CheckLib         ();
use FFI::Platypus         ();
use FFI::Platypus::Buffer ();
use JSON::PP              ();
use List::Util            ();
use MessagePack           qw(encode decode);
use Time::HiRes           ();

use constant {
    HELLO => 1, WELCOME => 2, REFUSED => 3, BYE => 4, CALL => 5, REPLY => 6, ERROR => 7, ITEM => 8, LAST => 9,
    CANCEL => 10, CAST => 11, SUBSCRIBE => 12, UNSUBSCRIBE => 13, EVENT => 14, CREDIT => 16, CORE => 18,
    META_ORIGIN => 7, META_STAMP => 31,
};
use constant {
    PATIENCE_S => 5, REDIAL_S => 0.2, LARGE => 65536, FRAME_MAX => ( 16 << 20 ) + ( 128 << 10 ),
    BESIDE => "\x81\x06\x91\x00",    # meta: the first attachment is ours
    BODY   => "\xd5\x03\x00\x00",    # and is the body
    RESUBSCRIBE_S => 1,
    STALL_S       => 30,             # the longest wait for credit, or for a confirmation
    QUEUE_MAX     => 65536,          # messages that wait for credit
    TURN_S        => 0.02,           # of one connection, so that a backlog does not hide the notice of a drain
    STAMPS_MAX    => 65536,
};

# --- libzmq ------------------------------------------------------------------------------------------------------------

my $zmq = FFI::Platypus->new( api => 1, lib => FFI::CheckLib::find_lib_or_die( lib => 'zmq' ) );
$zmq->attach( zmq_ctx_new        => []                                    => 'opaque' );
$zmq->attach( zmq_ctx_term       => ['opaque']                            => 'int' );
$zmq->attach( zmq_socket         => [ 'opaque', 'int' ]                   => 'opaque' );
$zmq->attach( zmq_setsockopt     => [ 'opaque', 'int', 'string', 'size_t' ] => 'int' );
$zmq->attach( zmq_getsockopt     => [ 'opaque', 'int', 'int*', 'size_t*' ]  => 'int' );
$zmq->attach( zmq_connect        => [ 'opaque', 'string' ]                => 'int' );
$zmq->attach( zmq_socket_monitor => [ 'opaque', 'string', 'int' ]         => 'int' );
$zmq->attach( zmq_send           => [ 'opaque', 'string', 'size_t', 'int' ] => 'int' );
$zmq->attach( zmq_recv           => [ 'opaque', 'opaque', 'size_t', 'int' ] => 'int' );
$zmq->attach( zmq_poll           => [ 'opaque', 'int', 'long' ]           => 'int' );
$zmq->attach( zmq_close          => ['opaque']                            => 'int' );
use constant {
    PAIR => 0, DEALER => 5, DONTWAIT => 1, SNDMORE => 2, RCVMORE => 13, LINGER => 17, RECONNECT_IVL => 18, SNDHWM => 23,
    RCVHWM => 24,
    CURVE_PUBLICKEY => 48, CURVE_SECRETKEY => 49, CURVE_SERVERKEY => 50, HEARTBEAT_IVL => 75, HEARTBEAT_TIMEOUT => 77,
    OVER => 0x0080 | 0x0200 | 0x0800 | 0x2000 | 0x4000,    # events: closed, disconnected, the handshake failed
};
my $room    = "\0" x FRAME_MAX;
my $sockets = 0;
my %open;    # by id: each open client

END { $_->flush_at_exit for grep { $_->{pid} == $$ } values %open }

sub option ( $socket, $name, $value ) {
    $value = pack 'i', $value unless $name >= CURVE_PUBLICKEY && $name <= CURVE_SERVERKEY;
    zmq_setsockopt( $socket, $name, $value, length $value );
}

sub receive ($socket) {    # the frames of one message; none when there is none
    my ( @frames, $more );
    do {
        my ($at) = FFI::Platypus::Buffer::scalar_to_buffer($room);
        my $size = zmq_recv( $socket, $at, FRAME_MAX, DONTWAIT );
        return if $size < 0;
        push @frames, substr $room, 0, $size;
        zmq_getsockopt( $socket, RCVMORE, \$more, \( my $width = 4 ) );
    } while $more;
    return @frames;
}

# --- connecting --------------------------------------------------------------------------------------------------------

# `keys`: a hash of public, secret (32 octets each) and nodes, an array of the public keys that the nodes may have.
sub connect ( $class, $endpoints, %options ) {
    my $self = bless {
        cluster => 'fdn', name => 'perl', endpoints => [@$endpoints], on_connected => sub { }, on_lost => sub { }, %options,
        context => zmq_ctx_new(), links => {}, calls => {}, services => {}, subscriptions => {}, redial_at => 0,
        due_at  => {},                # by id: the time of an offer's next SUBSCRIBE
        former  => {},                # the connections to the draining node that the client is leaving
        held    => [],                # messages of the next node, which wait until the former node has sent its last one
        stamps  => {}, stamp_order => [],    # of the latest events that both nodes may send
        last_id => int rand 2**47,    # a late answer to an earlier life meets nobody
        epoch   => int Time::HiRes::time() * 1000,
    }, $class;
    $self->{id} = sprintf '%s-%08x%08x', $self->{name}, int rand 2**32, int rand 2**32;
    $self->{pid} = $$;
    $self->dial_any;
    return $open{ $self->{id} } = $self;
}

sub dial_any ( $self, $count = scalar @{ $self->{endpoints} } ) {
    my $failure = { code => 'unreachable', message => 'no other node is known' };
    for ( 1 .. $count ) {
        my $endpoint = shift @{ $self->{endpoints} };
        push @{ $self->{endpoints} }, $endpoint;    # after a loss, this node is the last to try
        for my $key ( $self->{keys} ? @{ $self->{keys}{nodes} } : undef ) {
            $self->{node_key} = $key;
            my $welcome = eval { $self->dial( 'coordination', $endpoint ) };
            if ($welcome) {
                $self->{node} = $welcome->{identity};
                delete $self->{last_report};
                $self->{on_connected}->( $self->{node} );
                return;
            }
            $failure = $@;
        }
    }
    die $failure;
}

# One socket is one attempt: what is queued for this life of the node must never reach the next.
sub dial ( $self, $channel, $endpoint ) {
    my ( $socket, $watch ) = map { zmq_socket( $self->{context}, $_ ) } DEALER, PAIR;
    option( $socket, SNDHWM,            0 );    # so that sending fails for one reason only: the connection is gone
    option( $socket, LINGER,            0 );
    option( $socket, RECONNECT_IVL,     2**31 - 1 );
    if ( $channel eq 'coordination' ) {           # which tells for all of them that the node is silent
        option( $socket, RCVHWM,            0 );  # pings and a full queue would end this process
        option( $socket, HEARTBEAT_IVL,     1000 );
        option( $socket, HEARTBEAT_TIMEOUT, 5000 );
    }
    if ( my $keys = $self->{keys} ) {
        option( $socket, CURVE_SERVERKEY, $self->{node_key} );
        option( $socket, CURVE_PUBLICKEY, $keys->{public} );
        option( $socket, CURVE_SECRETKEY, $keys->{secret} );
    }
    my $monitor = 'inproc://monitor-' . ++$sockets;
    zmq_socket_monitor( $socket, $monitor, OVER );
    zmq_connect( $watch, $monitor );
    my $link = { socket => $socket, watch => $watch, epoch => ++$self->{epoch}, sent => [ 0, 0 ], waiting => [] };
    $link->{posted} = $link->{confirmed} = 0;    # totals of casts and events
    $link->{offered} = {};                       # by id: the SUBSCRIBEs that the node has accepted, and has not ended
    $link->{unread}  = [];                       # the rest of the last batch
    $link->{is_paused} = $self->{forwarding} && $channel ne 'coordination';
    zmq_connect( $socket, $endpoint );
    send_now( $link, HELLO, '', 0, {
        versions => [ 1, 1 ], cluster => $self->{cluster}, channel => $channel, epoch => $link->{epoch},
        role => 'client', features => [qw(attachments handover)], identity => { node => $self->{id}, name => $self->{name} },
    } );
    wait_for( [ $socket, $watch ], PATIENCE_S );
    for my $envelope ( envelopes( receive($socket) ) ) {
        my ( $kind, $body ) = @$envelope[ 0, 5 ];
        if ( $kind == WELCOME ) {
            my $credit = $body->{credit} // [ 0, 0 ];
            $link->{granted} = $credit->[0] || $credit->[1] ? $credit : [ 'inf', 'inf' ];
            $self->{links}{$channel} = $link;
            return $body;
        }
        if ( $kind == REFUSED ) {
            close_link($link);
            die { code => $body->{code}, message => $body->{reason} };
        }
    }
    close_link($link);
    die { code => 'unreachable', message => "$endpoint does not answer, or does not admit our key" };
}

sub close_link ($link) {
    $link->{is_closed} = 1;
    zmq_socket_monitor( $link->{socket}, undef, 0 );    # first: with nobody at the other end it would wait for ever
    zmq_close( $link->{$_} ) for qw(watch socket);
}

sub leave_link ($link) {
    option( $link->{socket}, LINGER, 1000 );
    send_now( $link, BYE, '', 0, { reason => 'done' } );
    close_link($link);
}

# Ends all connections to the node of `broken`; by default, to the present node.
sub lost ( $self, $reason, $broken = 0 ) {
    my $group = $self->is_former($broken) ? 'former' : 'links';
    for my $link ( $self->links($group) ) {
        close_link($link);
        $self->report_unconfirmed( $link, $reason );
    }
    $self->{$group} = {};
    my @calls = delete @{ $self->{calls} }{ grep { $self->{calls}{$_}{link}{is_closed} } keys %{ $self->{calls} } };
    if ( $group eq 'links' ) {
        $self->{due_at}{$_} = 0 for keys %{ $self->{subscriptions} };
        $self->{failure} = { code => 'unreachable', message => $reason };
        delete $self->{notice};
        $self->{on_lost}->($reason);
    }
    $_->{on}->( ERROR, { code => 'unreachable', message => $reason } ) for @calls;
}

# Coordination is last: its end hides the other channels' last answers, and fails a worker's open runs.
sub links ( $self, $group = undef ) {
    return ( $self->links('former'), $self->links('links') ) unless $group;
    return map { $self->{$group}{$_} // () } qw(events data gossip coordination);
}

# Dials coordination if it is lost, and then sends each SUBSCRIBE that is due (section 9.3).
sub restore ($self) {
    my ( $now, $due_at ) = ( Time::HiRes::time(), $self->{due_at} );
    return if !$self->{links}{coordination} && $now < $self->{redial_at};
    return if eval {
        $self->dial_any unless $self->{links}{coordination};
        $self->offer_again($_) for grep { $due_at->{$_} <= $now && !( $self->is_consumer($_) && $self->former_of($_) ) } keys %$due_at;
        1;
    };
    $self->{failure}   = $@;
    $self->{redial_at} = Time::HiRes::time() + REDIAL_S;
}

sub link_of ( $self, $channel ) {
    die $self->{failure} unless $self->{links}{coordination};
    return $self->{links}{$channel}
      if $self->{links}{$channel} || eval { $self->dial( $channel, $self->{node}{endpoints}{$channel} ) };
    my $failure = $@;
    $self->lost( $failure->{message} );
    die $failure;
}

# Returns a channel's connection. The node may have gone while the program was busy.
sub ready ( $self, $channel ) {
    $self->read_all unless $self->{is_in_handler};
    $self->restore;
    my $link = $self->link_of($channel);
    die { code => 'overloaded', message => QUEUE_MAX . ' messages wait for credit' } if @{ $link->{waiting} } >= QUEUE_MAX;
    return $link;
}

# Flushes, and says BYE. Dies if the node does not confirm the remaining casts and events.
sub close ($self) {
    delete $self->{loss};    # an earlier loss is on standard error already
    my $loss = eval { $self->flush; 1 } ? undef : $@;
    for my $link ( $self->links ) {
        $self->report_unconfirmed( $link, 'a handler sent them while the client closed' );
        leave_link($link);
    }
    zmq_ctx_term( delete $self->{context} ) if $self->{context};    # waits until BYE has left
    $self->{$_}        = {} for qw(links former);
    $self->{redial_at} = 'inf';
    $self->{failure}   = { code => 'cancelled', message => 'the client is closed' };
    delete $open{ $self->{id} };
    die $loss if $loss;
    return 1;
}

# Runs no further handler, and writes a loss to standard error.
sub flush_at_exit ($self) {
    local $self->{is_exiting} = 1;
    $self->confirm($_) for $self->links;
}

# --- leaving a draining node: section 6.4 ------------------------------------------------------------------------------

sub hand_over ($self) {
    my $calls = $self->{calls};
    if ( !%{ $self->{former} } ) {
        $self->move if $self->{notice} && !grep { $calls->{$_} } keys %{ $self->{subscriptions} };
    }
    elsif ( !$self->former_sends && !grep { $self->is_former( $_->{link} ) } values %$calls ) {
        leave_link($_) for $self->links('former');
        $self->{former} = {};
    }
}

# Dials another node. If none answers, the client stays, unless its node is about to stop.
sub move ($self) {
    my $notice = delete $self->{notice};
    my @before = ( $self->{links}, {}, [ @{ $self->{endpoints} } ], $self->{node_key} );
    @$self{qw(former links)} = ( $self->{links}, {} );
    if ( !eval { $self->dial_any( $#{ $self->{endpoints} } ); 1 } ) {
        $self->{failure} = $@;
        return @$self{qw(links former endpoints node_key)} = @before unless $notice->{stopping};
    }
    for my $id ( keys %{ $self->{subscriptions} } ) {
        $self->{due_at}{$id} = 0;
        $self->drain($id) if $self->is_consumer($id);    # two members of its group would take events out of order
    }
    $self->await_forwarding($_) for grep { $_->{posted} || %{ $_->{offered} } } $self->links('former');
}

# New messages wait until the former node has passed on the earlier ones.
sub await_forwarding ( $self, $link ) {
    $self->{forwarding}++;
    $self->ask( $link, 'fdn.node.ping', 'waiting', STALL_S, sub ( $kind, $body ) {
        $self->report_unconfirmed( $link, $body->{message} ) if $kind == ERROR;
        $link->{confirmed} = $link->{posted};
        $self->await_forwarding($link) if $kind == REPLY && %$body;
        return if --$self->{forwarding};
        for my $next ( $self->links('links') ) {
            $next->{is_paused} = 0;
            pump($next);
        }
    } );
}

sub is_former    ( $self, $link ) { return List::Util::any { $_ == $link } values %{ $self->{former} } }
sub former_sends ($self)          { return List::Util::any { %{ $_->{offered} } } values %{ $self->{former} } }
sub former_of    ( $self, $id )   { return List::Util::first { $_->{offered}{$id} } values %{ $self->{former} } }
sub is_consumer  ( $self, $id )   { return scalar $self->{subscriptions}{$id}{to} =~ /^fdn\.durable\./ }

sub drain ( $self, $id ) {
    my $link = $self->former_of($id) or return;
    send_now( $link, UNSUBSCRIBE, 'drain', $id, undef );
}

# The node has accepted, refused or ended a SUBSCRIBE.
sub on_offer ( $self, $link, $kind, $id ) {
    if ( $kind == REPLY ) {
        $link->{offered}{$id} = 1;
        return $self->drain($id);
    }
    delete $link->{offered}{$id};
    $self->ask( $link, 'fdn.node.ping', undef, STALL_S, sub { } ) if $kind == LAST;    # BYE must not overtake the last replies
}

sub is_second_copy ( $self, $id, $meta ) {
    return 0 unless $meta && defined $meta->{ +META_STAMP };
    my $stamp = join ' ', $id, @$meta{ META_ORIGIN, META_STAMP };
    return 1 if $self->{stamps}{$stamp}++;
    delete $self->{stamps}{ shift @{ $self->{stamp_order} } } if push( @{ $self->{stamp_order} }, $stamp ) > STAMPS_MAX;
    return 0;
}

# --- sending -----------------------------------------------------------------------------------------------------------

sub ask ( $self, $link, $to, $body, $timeout_s, $on ) {
    my $deadline = Time::HiRes::time() + $timeout_s;
    my $id       = ++$self->{last_id};
    pump( $link, [ CALL, $to, $id, $deadline, encode($body) ] );
    $self->{calls}{$id} = { on => $on, link => $link, deadline => $deadline };
    return $id;
}

sub post ( $self, $channel, $kind, $to, $body ) {
    my $deadline = Time::HiRes::time() + STALL_S;
    my $link;
    until ( has_credit( $link = $self->ready($channel) ) || $self->{is_in_handler} ) {
        die { code => 'overloaded', message => 'the node gave no credit for ' . STALL_S . ' s' } if Time::HiRes::time() >= $deadline;
        $self->poll;
    }
    pump( $link, [ $kind, $to, 0, 0, encode($body) ] );
    ++$link->{posted};
}

# The node answers a ping after it has taken the connection's earlier messages.
sub confirm ( $self, $link ) {
    my $posted = $link->{posted};
    return if $link->{confirmed} == $posted;
    $self->ask( $link, 'fdn.node.ping', undef, STALL_S, sub ( $kind, $body ) {
        return $self->report_unconfirmed( $link, $body->{message} ) if $kind == ERROR;
        $link->{confirmed} = List::Util::max( $link->{confirmed}, $posted );
    } );
    $self->poll while $link->{confirmed} < $posted;
}

sub report_unconfirmed ( $self, $link, $reason ) {
    my $count = $link->{posted} - $link->{confirmed} or return;
    $link->{confirmed} = $link->{posted};
    $self->{loss} = { code => 'unreachable', message => "$count casts or events may not have arrived: $reason" };
    $self->report( $self->{loss}{message} );
}

sub report ( $self, $line ) {
    warn "fdn: $line\n" if $line ne ( $self->{last_report} // '' );
    $self->{last_report} = $line;
}

sub has_credit ($link) {
    return !$link->{is_paused} && $link->{sent}[0] < $link->{granted}[0] && $link->{sent}[1] < $link->{granted}[1];
}

# Queues envelopes that need credit, and sends as many as the credit allows.
sub pump ( $link, @envelopes ) {
    push @{ $link->{waiting} }, @envelopes;
    while ( @{ $link->{waiting} } && has_credit($link) ) {
        my $octets = transmit( $link, @{ shift @{ $link->{waiting} } } ) or next;    # an expired call uses no credit
        $link->{sent}[0]++;
        $link->{sent}[1] += $octets;
    }
}

# Sends an envelope that needs no credit.
sub send_now ( $link, $kind, $to, $id, $body ) { transmit( $link, $kind, $to, $id, 0, encode($body) ) }

# `deadline` is when nobody waits any more, 0 for never; what is left is written as the envelope leaves.
sub transmit ( $link, $kind, $to, $id, $deadline, $packed ) {
    my $left = $deadline && int( ( $deadline - Time::HiRes::time() ) * 1000 ) + 1;
    return 0 if $link->{is_closed} || ( $deadline && $left <= 0 );
    my $beside = length $packed >= LARGE;
    my $frame  = "\x01\x91\x96" . join '', ( map { encode($_) } $kind, $to, 0 + $id, $left ),
      $beside ? ( BESIDE, BODY ) : ( "\xc0", $packed );
    zmq_send( $link->{socket}, $frame, length $frame, $beside ? DONTWAIT | SNDMORE : DONTWAIT );
    zmq_send( $link->{socket}, $packed, length $packed, DONTWAIT ) if $beside;
    return length($frame) + ( $beside && length $packed );
}

# --- what people use ---------------------------------------------------------------------------------------------------

# Ask, and go on: `on->(KIND, BODY)` hears ITEMs, and then one REPLY, END or ERROR. Returns the call's id.
sub begin ( $self, $to, $body, $on, %options ) {
    return $self->ask( $self->ready( $options{channel} // 'data' ), $to, $body, $options{timeout_s} // 5, $on );
}

# Ask, and wait for the answer. Dies with a hash of code and message.
sub call ( $self, $to, $body = undef, %options ) {
    my @answer;
    $self->begin( $to, $body, sub (@said) { @answer = @said }, %options );
    $self->poll until @answer;
    die $answer[1] if $answer[0] == ERROR;
    return $answer[1];
}

sub cancel ( $self, $id, $code = 'cancelled' ) {
    my $call = delete $self->{calls}{$id} or return;
    send_now( $call->{link}, CANCEL, '', $id, undef );
    $call->{on}->( ERROR, { code => $code, message => "the call was given up: $code" } );
}

# Both send at most once. They wait for credit, except inside a handler, and die if they cannot send.
sub publish ( $self, $subject, $body )  { $self->post( 'events', EVENT, $subject, $body ) }
sub cast ( $self, $to, $body = undef ) { $self->post( 'data', CAST, $to, $body ) }

# Waits until the node has all earlier casts and events. Dies if a message since the last flush may be lost.
sub flush ($self) {
    $self->confirm($_) for $self->links;
    die delete $self->{loss} if $self->{loss};
    return 1;
}

# `on->({ to, body, id })` hears events, `known->(KIND, BODY)` once that the node has answered.
sub subscribe ( $self, $pattern, $queue, $on, $known = sub { } ) {
    $self->offer( { channel => 'events', to => $pattern, body => { queue => $queue // '' }, on => $on }, $known );
}

# `handler->(BODY)` returns the answer, or dies. `options` are those of sections 4.7 and 4.24.
sub serve ( $self, $name, $handler, $known = sub { }, $options = undef ) {
    $self->{services}{$name} = $handler;
    $self->offer( { channel => 'data', to => $name, body => $options }, $known );
}

sub offer ( $self, $offer, $known ) {
    my $link = $self->ready( $offer->{channel} );
    my $id   = ++$self->{last_id};
    $self->{subscriptions}{$id} = $offer;
    $self->{calls}{$id} = { on => $known, link => $link, deadline => 'inf' };
    send_now( $link, SUBSCRIBE, $offer->{to}, $id, $offer->{body} );
}

# A node may refuse for a while: it lacks a quorum, or still holds this client's earlier offer.
sub offer_again ( $self, $id ) {
    my $offer = $self->{subscriptions}{$id};
    my $link  = $self->link_of( $offer->{channel} );
    my $on    = sub ( $kind, $body ) {
        $self->{due_at}{$id} //= Time::HiRes::time() + RESUBSCRIBE_S if $kind == ERROR && $body->{code} ne 'denied';
    };
    delete $self->{due_at}{$id};
    $self->{calls}{$id} = { on => $on, link => $link, deadline => 'inf' };
    my $has_moved = $offer->{channel} eq 'events' && $self->former_of($id);
    send_now( $link, SUBSCRIBE, $offer->{to}, $id, $has_moved ? { %{ $offer->{body} }, moved => JSON::PP::true } : $offer->{body} );
}

# --- what comes in -----------------------------------------------------------------------------------------------------

# Wait until something comes, a deadline passes, or `fd` can be read; returns whether it can.
sub poll ( $self, $fd = undef ) {
    $self->restore;
    my $next  = List::Util::min( map { $_->{deadline} } values %{ $self->{calls} } ) // 'inf';
    my $wait  = List::Util::max( 0, List::Util::min( REDIAL_S, $next - Time::HiRes::time() ) );
    $wait = 0 if grep { @{ $_->{unread} } } $self->links;
    my $ready = wait_for( [ map { @$_{qw(socket watch)} } $self->links ], $wait, $fd );
    $self->read_all;
    return $ready;
}

sub read_link ( $self, $link, $seconds = TURN_S ) {
    my ( $unread, $ends_at ) = ( $link->{unread}, Time::HiRes::time() + $seconds );
    while ( !$link->{is_closed} && ( !@$unread || Time::HiRes::time() < $ends_at ) ) {
        if    (@$unread)                                 { $self->on_envelope( $link, @{ shift @$unread } ) }
        elsif ( my @frames = receive( $link->{socket} ) ) { push @$unread, envelopes(@frames) }
        else { return receive( $link->{watch} ) && $self->on_end( $link, 'the connection was closed' ) }
    }
}

# Reads what the node has sent on its other connections, and then leaves it.
sub on_end ( $self, $link, $reason ) {
    $link->{is_ending} = 1;
    $_->{is_ending} or $self->read_link( $_, 'inf' ) for $self->links( $self->is_former($link) ? 'former' : 'links' );
    $self->lost( $reason, $link ) unless $link->{is_closed};
}

sub read_all ($self) {
    my $is_nested = $self->{is_in_handler};
    local $self->{is_in_handler} = 1;
    $self->read_link($_) for $self->links;
    $self->hand_over unless $is_nested;
    $self->deliver( @{ shift @{ $self->{held} } } ) while @{ $self->{held} } > ( $self->former_sends ? QUEUE_MAX : 0 );
    my $now = Time::HiRes::time();
    my $calls = $self->{calls};
    $self->cancel( $_, 'deadline_exceeded' ) for grep { $calls->{$_}{deadline} <= $now && !@{ $calls->{$_}{link}{unread} } } keys %$calls;
}

sub wait_for ( $sockets, $seconds, $fd = undef ) {
    my $items = join '', map { pack 'Qiss', $_, 0, 1, 0 } @$sockets;
    $items .= pack 'Qiss', 0, $fd, 1, 0 if defined $fd;
    my ( $at, $size ) = FFI::Platypus::Buffer::scalar_to_buffer($items);
    zmq_poll( $at, $size / 16, int $seconds * 1000 + 1 );
    return defined $fd && unpack 's', substr $items, -2;
}

# What cannot be read is dropped, and nothing is answered (section 8).
sub envelopes (@frames) {
    my ( $batch, @beside ) = @frames;
    return unless defined $batch && $batch =~ s/^\x01//;
    my $envelopes = eval { decode($batch) };
    return grep { defined } map { eval { whole( $_, @beside ) } } @{ ref $envelopes eq 'ARRAY' ? $envelopes : [] };
}

# Put what came beside the batch into the body.
sub whole ( $envelope, @beside ) {
    return $envelope unless $envelope->[4] && $envelope->[4]{6};
    my @parts = @beside[ @{ $envelope->[4]{6} } ];
    my $body  = $envelope->[5];
    if ( ref $body eq 'MessagePack::Extension' && $body->{type} == 3 ) {
        $body = decode( splice @parts, unpack( 'n', $body->{data} ), 1 );
    }
    $envelope->[5] = fill( $body, \@parts );
    return $envelope;
}

sub fill ( $value, $parts ) {
    my $kind = ref $value;
    return [ map { fill( $_, $parts ) } @$value ] if $kind eq 'ARRAY';
    return { map { $_ => fill( $value->{$_}, $parts ) } keys %$value } if $kind eq 'HASH';
    return \$parts->[ unpack 'n', $value->{data} ] if $kind eq 'MessagePack::Extension' && $value->{type} == 1;
    return $value;
}

sub on_error ( $self, $id, $body ) {
    $self->report("$self->{subscriptions}{$id}{to}: $body->{message}") if $self->{subscriptions}{$id};
    return if $id;
    $self->{loss} = $body;
    $self->report("the node refused a cast or an event: $body->{message}");
}

sub deliver ( $self, $link, $kind, $to, $id, $meta, $body ) {
    return if $self->{is_exiting} || ( $kind == CALL && $link->{is_closed} );
    return $self->on_call( $link, $kind, $to, $id, $body ) if $kind != EVENT;
    return if !$self->{subscriptions}{$id} || $self->is_second_copy( $id, $meta );
    $self->{subscriptions}{$id}{on}->( { to => $to, body => $body, id => $id } );
}

sub on_call ( $self, $link, $kind, $to, $id, $body ) {
    return if eval {
        my ($result) = $self->{services}{$to}->($body);
        send_now( $link, REPLY, '', $id, $result ) if $kind == CALL;
        1;
    };
    my $error = ref $@ eq 'HASH' ? $@ : { code => 'error', message => "$@" };
    $kind == CALL ? send_now( $link, ERROR, '', $id, $error ) : $self->report("a cast to $to failed: $error->{message}");
}

sub on_envelope ( $self, $link, $kind, $to = '', $id = 0, $deadline = 0, $meta = undef, $body = undef, @ ) {
    $self->on_error( $id, $body ) if $kind == ERROR;
    if ( $kind == REPLY || $kind == LAST || $kind == ERROR ) {
        $self->on_offer( $link, $kind, $id ) if $self->{subscriptions}{$id};
        return unless $self->{calls}{$id} && $self->{calls}{$id}{link} == $link;
        delete( $self->{calls}{$id} )->{on}->( $kind == LAST && $body ? ERROR : $kind, $body );
    }
    elsif ( $kind == ITEM && $self->{calls}{$id} ) { $self->{calls}{$id}{on}->( ITEM, $body ) }
    elsif ( $kind == EVENT || $kind == CALL || $kind == CAST ) {
        my @message   = ( $link, $kind, $to, $id, $meta, $body );
        my $must_wait = !$self->is_former($link) && ( $self->former_sends || @{ $self->{held} } );
        $must_wait ? push @{ $self->{held} }, \@message : $self->deliver(@message);
    }
    elsif ( $kind == CORE && $to eq 'fdn.draining' && !$self->is_former($link) ) {
        $self->{notice} = $body // {};
    }
    elsif ( $kind == CREDIT && $to eq '' && $body->[0] == $link->{epoch} ) {
        $link->{granted}[$_] = List::Util::max( $link->{granted}[$_], $body->[ $_ + 1 ] ) for 0, 1;
        pump($link);
    }
    elsif ( $kind == BYE ) { $self->on_end( $link, "the node said goodbye: $body->{reason}" ) }
}

1;
