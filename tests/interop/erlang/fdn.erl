%% A client of fdn, written from docs/spec/0001-wire.md: a process, no library, no windows for streams.
%%
%%   {ok, Client, _} = fdn:start(#{endpoints => [<<"tcp://127.0.0.1:7400">>], cluster => <<"fdn">>, name => <<"shop">>}),
%%   {reply, 5} = fdn:ask(Client, <<"math.add">>, #{a => 2, b => 3}),
%%   fdn:subscribe(Client, orders, <<"orders.>">>, <<>>),
%%   receive {fdn, orders, event, {Subject, Body}} -> io:format("~s ~p~n", [Subject, Body]) end.
%%
%% Whoever started it hears {fdn, Tag, What, Body} of what it asked under that tag: any number of `item`, then one of
%% `reply`, `'end'` and `error`; and {fdn, connected, Node} and {fdn, lost, Reason}.
-module(fdn).
-export([start/1, ask/3, call/5, cancel/2, publish/3, cast/3, flush/1, subscribe/4, serve/4, serve/5, stop/1]).

-define(HELLO, 1).
-define(WELCOME, 2).
-define(REFUSED, 3).
-define(BYE, 4).
-define(CALL, 5).
-define(REPLY, 6).
-define(ERROR, 7).
-define(ITEM, 8).
-define(END, 9).
-define(CANCEL, 10).
-define(CAST, 11).
-define(SUBSCRIBE, 12).
-define(UNSUBSCRIBE, 13).
-define(EVENT, 14).
-define(CREDIT, 16).
-define(CORE, 18).
-define(META_ORIGIN, 7).
-define(META_STAMP, 31).
-define(STAMPS_MAX, 65536).
-define(IS_CONNECTED(Links), is_map_key(coordination, Links)).
-define(PATIENCE_MS, 5000).
-define(REDIAL_MS, 200).
-define(LARGE, 65536).
-define(RESUBSCRIBE_MS, 1000).
-define(PING_MS, 1000).
-define(PINGS_MAX, 5).  % unanswered pings, after which the node counts as lost
-define(STALL_MS, 30000).  % the longest wait for credit, or for a confirmation
-define(CREDIT_POLL_MS, 2).
-define(QUEUE_MAX, 65536).  % casts or events of handlers that wait for credit
-define(HANDLER_BACKLOG, '$fdn_handler_backlog').  % a key of the client's process dictionary while a handler runs
-define(PING, <<"fdn.node.ping">>).

%% --- what people use ----------------------------------------------------------------------------------------------

start(Options) ->
    Owner = self(),
    {Client, Monitor} = spawn_monitor(fun() -> begin_client(Options#{owner => Owner}) end),
    receive
        {fdn, connected, Node} ->
            demonitor(Monitor, [flush]),
            {ok, Client, Node};
        {'DOWN', Monitor, process, _, {refused, Why}} ->
            {error, Why}
    end.

%% Ask, and wait for the answer.
ask(Client, To, Body) ->
    Tag = make_ref(),
    call(Client, Tag, To, Body, #{}),
    receive {fdn, Tag, What, Answer} -> {What, Answer} end.

%% Options: channel, timeout_ms.
call(Client, Tag, To, Body, Options) -> Client ! {call, Tag, To, packed(Body), Options}.
cancel(Client, Tag) -> Client ! {cancel, Tag}.
subscribe(Client, Tag, Pattern, Queue) -> Client ! {offer, Tag, events, Pattern, #{queue => Queue}, none}.
%% Handler is a function from body to answer. It runs in the client's process, so it must not wait for a process that
%% asks or flushes through this client. Options are those of sections 4.7 and 4.24.
serve(Client, Tag, Name, Handler) -> serve(Client, Tag, Name, Handler, nil).
serve(Client, Tag, Name, Handler, Options) -> Client ! {offer, Tag, data, Name, Options, Handler}.

%% Both send at most once. They wait for credit, except while a handler runs, and return ok or {error, Why}.
publish(Client, Subject, Body) -> post(Client, events, {?EVENT, Subject, 0, 0, packed(Body)}).
cast(Client, To, Body) -> post(Client, data, {?CAST, To, 0, 0, packed(Body)}).

%% Waits until the node has all earlier casts and events. Returns {error, Why} if one since the last flush may be lost.
flush(Client) -> request(Client, flush, fun() -> false end).

%% Flushes, and says BYE. Returns {error, Why} if the node does not confirm the remaining casts and events.
stop(Client) ->
    Monitor = monitor(process, Client),
    Client ! {request, none, stop},
    receive
        {'DOWN', Monitor, process, _, {unconfirmed, Why}} -> {error, Why};
        {'DOWN', Monitor, process, _, _} -> ok
    end.

post(Client, Channel, Envelope) ->
    Result = await_credit(Client, Channel, now_ms() + ?STALL_MS),
    Result =:= ok andalso (Client ! {post, Channel, Envelope}),
    Result.

%% A running handler may wait for this process, so the message then joins the queue without credit.
await_credit(Client, Channel, Deadline) ->
    MustQueue = fun() ->
        case handler_capacity(Client, Channel) of
            none -> false;
            Capacity -> Capacity > 0 orelse now_ms() >= Deadline
        end
    end,
    case MustQueue() orelse request(Client, {credit, Channel, now_ms() < Deadline}, MustQueue) of
        no_credit ->
            timer:sleep(?CREDIT_POLL_MS),
            await_credit(Client, Channel, Deadline);
        {error, Why} ->
            {error, Why};
        _ ->
            ok
    end.

%% The number of messages that still fit into the queue while a handler runs, or `none` between handlers.
handler_capacity(Name, Channel) when is_atom(Name), Name =/= undefined ->
    handler_capacity(whereis(Name), Channel);
handler_capacity(Client, Channel) when node(Client) =:= node(), Client =/= self() ->
    case process_info(Client, [dictionary, message_queue_len]) of
        [{dictionary, Entries}, {message_queue_len, Unread}] ->
            case proplists:get_value(?HANDLER_BACKLOG, Entries) of
                #{Channel := Backlog} -> ?QUEUE_MAX - Backlog - Unread;
                undefined -> none
            end;
        undefined ->
            none
    end;
handler_capacity(_, _) ->
    ?QUEUE_MAX.  % the handler itself cannot wait, and a process of another Erlang node cannot see the handler

%% Returns the client's answer, or `abandoned` once MustStop returns true.
request(Client, Request, MustStop) ->
    Alias = monitor(process, Client, [{alias, reply_demonitor}]),
    Client ! {request, Alias, Request},
    await_answer(Alias, MustStop).

await_answer(Alias, MustStop) ->
    receive
        {Alias, Result} -> Result;
        {'DOWN', Alias, process, _, _} -> {error, failure(cancelled, <<"the client has stopped">>)}
    after ?CREDIT_POLL_MS ->
        case MustStop() of
            true ->
                demonitor(Alias, [flush]),
                receive {Alias, Result} -> Result after 0 -> abandoned end;
            false ->
                await_answer(Alias, MustStop)
        end
    end.

%% A value that cannot be encoded fails its sender, and not the client's process.
packed(Body) -> {packed, msgpack:encode(Body)}.

failure(Code, Message) -> #{code => Code, message => iolist_to_binary(Message)}.

now_ms() -> erlang:monotonic_time(millisecond).

%% --- the process --------------------------------------------------------------------------------------------------

begin_client(#{name := Name} = Options) ->
    Id = iolist_to_binary(io_lib:format("~ts-~16.16.0b", [Name, rand:uniform(1 bsl 64) - 1])),
    State = Options#{
        id => Id,
        links => #{},   % by channel; {former, Channel} leads to the draining node that the client is leaving
        notice => none, % that the present node drains
        held => queue:new(),  % messages of the next node, which wait until the former node has sent its last one
        stamps => {#{}, #{}},  % of the latest events that both nodes may send, in two generations
        calls => #{},   % by id: {Tag, channel, timer}
        offers => #{},  % by id: {Tag, channel, to, body, handler}; said again to the next node
        pings => 0,     % since the last input on coordination
        loss => none,   % of casts or events, since the last flush
        last_report => none,
        last_id => rand:uniform(1 bsl 47),  % a late answer to an earlier life meets nobody
        epoch => erlang:system_time(millisecond)
    },
    erlang:send_after(?PING_MS, self(), ping),
    case dial_any(State) of
        {ok, Connected} -> loop(Connected);
        {error, Why} -> exit({refused, Why})
    end.

loop(State) ->
    Timeout = case may_release(State) of true -> 0; false -> infinity end,
    receive
        {request, _, stop} ->
            {Result, Flushed} = on_request(flush, State#{loss := none}),  % an earlier loss is reported already
            #{links := Links} = report_unconfirmed("a handler sent them while the client closed", take_posts(Flushed)),
            leave_all(Links),
            [exit({unconfirmed, Why}) || {error, Why} <- [Result]];
        {request, Alias, Request} ->
            {Result, Next} = on_request(Request, State),
            Alias ! {Alias, Result},
            loop(hand_over(Next));
        Message ->
            loop(hand_over(on(Message, State)))
    after Timeout ->
        loop(hand_over(State))
    end.

on_request({credit, _, _}, #{links := Links} = State) when not ?IS_CONNECTED(Links) ->
    refuse(unreachable, "no node is connected", State);
on_request({credit, Channel, MayWait}, State) ->
    case {backlog(Channel, State), MayWait} of
        {0, _} -> {ok, State};
        {_, true} -> {no_credit, State};
        {_, false} -> refuse(overloaded, "the node gives no credit", State)
    end;
on_request(flush, State) ->
    case lists:foldl(fun confirm/2, take_posts(State), [{former, data}, {former, events}, data, events]) of
        #{loss := none} = Confirmed -> {ok, Confirmed};
        #{loss := Why} = Failed -> {{error, Why}, Failed#{loss := none}}
    end.

on({call, Tag, _, _, _}, #{links := Links} = State) when not ?IS_CONNECTED(Links) ->
    finish(Tag, error, failure(unreachable, "no node is connected"), State);
on({call, Tag, To, Body, Options}, #{last_id := Last} = State) ->
    {Channel, TimeoutMs} = {maps:get(channel, Options, data), maps:get(timeout_ms, Options, 5000)},
    Timer = erlang:send_after(TimeoutMs, self(), {late, Last + 1}),
    Called = add_call(Last + 1, {Tag, Channel, Timer}, State),
    send(Channel, {?CALL, To, Last + 1, now_ms() + TimeoutMs, Body}, Called);
on({late, Id}, State) ->
    give_up(Id, <<"deadline_exceeded">>, State);
on({cancel, Tag}, #{calls := Calls} = State) ->
    lists:foldl(fun(Id, Now) -> give_up(Id, <<"cancelled">>, Now) end, State, [Id || {Id, {Of, _, _}} <- maps:to_list(Calls), Of =:= Tag]);
on({post, Channel, Envelope}, State) ->
    {_, Next} = case backlog(Channel, State) < ?QUEUE_MAX of
        true -> send_post(Channel, Envelope, State);
        false -> refuse(overloaded, "its queue is full", State)
    end,
    Next;
%% ZMTP 3.0 has no heartbeats, so a call detects a silent node (section 7). A slow handler delays the count too.
on(ping, #{links := Links, pings := Pings, last_id := Last} = State) ->
    erlang:send_after(?PING_MS, self(), ping),
    if
        not ?IS_CONNECTED(Links) -> State;
        Pings >= ?PINGS_MAX -> lost(coordination, <<"the node answers no ping">>, State);
        true -> send(coordination, {?CALL, ?PING, Last + 1, 0, nil}, State#{pings := Pings + 1, last_id := Last + 1})
    end;
%% The epoch excludes a repetition that was meant for an earlier connection.
on({offer_again, Id, Epoch}, #{links := #{coordination := #{epoch := Epoch}}, offers := Offers} = State) ->
    {Tag, Channel, To, Body, Handler} = Offer = maps:get(Id, Offers),
    case {is_at_former(Id, State), is_consumer(Offer), Channel} of
        {true, true, _} ->
            erlang:send_after(?REDIAL_MS, self(), {offer_again, Id, Epoch}),
            drain(Id, State);  % first, because two members of its group would take events out of order
        {true, _, events} ->
            Moved = offer(Id, {Tag, Channel, To, Body#{moved => true}, Handler}, {'$again', Id, Epoch}, State),
            Moved#{offers := Offers};
        _ ->
            offer(Id, Offer, {'$again', Id, Epoch}, State)
    end;
on({offer, Tag, Channel, To, Body, Handler}, #{last_id := Last} = State) ->
    offer(Last + 1, {Tag, Channel, To, Body, Handler}, Tag, State);
on({tcp, Socket, Data}, #{links := Links} = State) ->
    case channel_of(Socket, State) of
        [Channel] ->
            #{Channel := #{zmtp := Connection, unread := Unread} = Link} = Links,
            {Messages, Fed} = zmtp:feed(Connection, Data),
            Pings = case Channel of coordination -> 0; _ -> maps:get(pings, State) end,
            Filled = Link#{zmtp := Fed, unread := Unread ++ lists:flatmap(fun envelopes/1, Messages)},
            is_former(Channel) andalso inet:setopts(Socket, [{active, once}]),  % the node stops before a backlog ends
            Read = State#{links := Links#{Channel := Filled}, pings := Pings},
            case Unread of [] -> on({read, Socket}, Read); _ -> Read end;
        [] ->
            State  % of an earlier life
    end;
%% One envelope at a time, so that a backlog does not hide the notice of a drain.
on({read, Socket}, #{links := Links} = State) ->
    case [{Channel, maps:get(Channel, Links)} || Channel <- channel_of(Socket, State)] of
        [{Channel, #{unread := [Envelope | Rest]} = Link}] ->
            case Rest of [] -> inet:setopts(Socket, [{active, once}]); _ -> self() ! {read, Socket} end,
            on_envelope(Channel, Envelope, State#{links := Links#{Channel := Link#{unread := Rest}}});
        _ ->
            inet:setopts(Socket, [{active, once}]),
            State
    end;
on({tcp_closed, Socket}, State) ->
    on({ended, Socket, <<"the connection was closed">>}, State);
on({ended, Socket, Reason}, State) ->
    lists:foldl(fun(Channel, Now) -> on_end(Channel, Reason, Now) end, State, channel_of(Socket, State));
on(redial, State) ->
    case dial_any(State) of
        {ok, Connected} ->
            offer_all(Connected);
        {error, _} ->
            erlang:send_after(?REDIAL_MS, self(), redial),
            State
    end;
on(_, State) ->
    State.

channel_of(Socket, #{links := Links}) -> [Channel || {Channel, #{zmtp := #{socket := Held}}} <- maps:to_list(Links), Held =:= Socket].

%% Leaves a node once its unread envelopes are handled.
on_end(Channel, Reason, #{links := Links} = State) ->
    #{Channel := #{zmtp := #{socket := Socket}}} = Links,
    case [Other || {Other, #{unread := [_ | _]}} <- maps:to_list(Links), is_former(Other) =:= is_former(Channel)] of
        [] ->
            lost(Channel, Reason, State);
        _ ->
            self() ! {ended, Socket, Reason},
            State
    end.

tell(#{owner := Owner}, Tag, What, Body) -> Owner ! {fdn, Tag, What, Body}.

%% Ends a call. The tags '$again', '$confirm' and '$forwarding' mark the client's own calls.
finish({'$again', _, _}, error, #{<<"code">> := <<"denied">>}, State) ->
    State;
finish({'$again', Id, Epoch}, What, _, State) ->
    %% A node may refuse for a while: it lacks a quorum, or still holds this client's earlier offer.
    What =:= error andalso erlang:send_after(?RESUBSCRIBE_MS, self(), {offer_again, Id, Epoch}),
    State;
finish({'$confirm', Channel, Count}, reply, _, State) ->
    add_unconfirmed(Channel, -min(Count, unconfirmed(Channel, State)), State);
finish({'$confirm', Channel, _}, _, _, State) ->
    report_unconfirmed(Channel, "the node did not confirm them", State);
finish({'$forwarding', Channel}, reply, Receivers, State) when map_size(Receivers) > 0 ->
    await_forwarding(Channel, State);
finish({'$forwarding', Channel}, What, _, State) ->
    #{links := Links} = Done = finish({'$confirm', Channel, unconfirmed(Channel, State)}, What, nil, State),
    IsPaused = is_forwarding(Done),
    Done#{links := maps:map(fun(_, Link) -> pump(Link#{is_paused := IsPaused andalso maps:get(is_paused, Link)}) end, Links)};
finish(Tag, What, Body, State) ->
    Tag =/= none andalso tell(State, Tag, What, Body),
    State.

report(Line, #{last_report := Last} = State) ->
    Line =/= Last andalso io:format(standard_error, "fdn: ~ts~n", [Line]),
    State#{last_report := Line}.

add_call(Id, Call, #{calls := Calls} = State) -> State#{calls := Calls#{Id => Call}, last_id := max(Id, maps:get(last_id, State))}.

%% Answered or given up: whom it concerned, and the state without it.
take_call(Id, #{calls := Calls} = State) ->
    case maps:take(Id, Calls) of
        {{Tag, Channel, Timer}, Others} ->
            Timer =/= none andalso erlang:cancel_timer(Timer),
            {Tag, Channel, State#{calls := Others}};
        error ->
            {none, none, State}
    end.

give_up(Id, Code, State) ->
    case take_call(Id, State) of
        {none, none, _} ->
            State;
        {Tag, Channel, Left} ->
            Told = finish(Tag, error, failure(Code, ["the call was given up: ", Code]), Left),
            send(Channel, {?CANCEL, <<>>, Id, 0, nil}, Told)
    end.

offer(Id, {_, Channel, To, Body, _} = Offer, Tag, #{offers := Offers} = State) ->
    %% An offer from the time of an outage still owes its first answer.
    Call = maps:get(Id, maps:get(calls, State), {Tag, Channel, none}),
    Offered = add_call(Id, Call, State#{offers := Offers#{Id => Offer}}),
    send(Channel, {?SUBSCRIBE, To, Id, 0, Body}, Offered).

offer_all(#{offers := Offers, links := #{coordination := #{epoch := Epoch}}} = State) ->
    lists:foldl(fun(Id, Now) -> on({offer_again, Id, Epoch}, Now) end, State, maps:keys(Offers)).

%% --- leaving a draining node (section 6.4) ------------------------------------------------------------------------

hand_over(#{links := #{{former, coordination} := _} = Links, calls := Calls} = State) ->
    case former_sends(State) orelse lists:any(fun({_, Channel, _}) -> is_former(Channel) end, maps:values(Calls)) of
        true ->
            release(State);
        false ->
            Former = maps:filter(fun(Channel, _) -> is_former(Channel) end, Links),
            leave_all(Former),
            release(State#{links := maps:without(maps:keys(Former), Links)})
    end;
hand_over(#{notice := Notice, offers := Offers, calls := Calls} = State) ->
    Released = release(State),
    case Notice =/= none andalso map_size(maps:intersect(Offers, Calls)) =:= 0 of
        true -> move(Notice, Released#{notice := none});
        false -> Released
    end.

%% Dials another node. If none answers, the client stays, unless its node is about to stop.
move(Notice, #{links := Links, calls := Calls, endpoints := Endpoints} = State) ->
    Leaving = State#{
        links := maps:from_list([{{former, Channel}, Link} || {Channel, Link} <- maps:to_list(Links)]),
        calls := maps:map(fun(_, {Tag, Channel, Timer}) -> {Tag, {former, Channel}, Timer} end, Calls)
    },
    [inet:setopts(Socket, [{active, once}]) || #{zmtp := #{socket := Socket}} <- maps:values(Links)],
    Await = fun(Next) -> lists:foldl(fun await_forwarding/2, Next, [{former, Each} || Each <- [data, events], is_map_key(Each, Links)]) end,
    case {dial_any(lists:droplast(Endpoints), Leaving, none), Notice} of
        {{ok, Connected}, _} ->
            hand_over(offer_all(Await(Connected)));
        {_, #{<<"stopping">> := true}} ->
            self() ! redial,
            hand_over(Await(Leaving));
        _ ->
            State
    end.

%% New messages wait until the former node has passed on the earlier ones.
await_forwarding(Channel, State) -> ping({'$forwarding', Channel}, Channel, waiting, State).

ping(Tag, Channel, Body, #{last_id := Last} = State) ->
    Timer = erlang:send_after(?STALL_MS, self(), {late, Last + 1}),
    send(Channel, {?CALL, ?PING, Last + 1, now_ms() + ?STALL_MS, Body}, add_call(Last + 1, {Tag, Channel, Timer}, State)).

is_forwarding(#{calls := Calls}) -> [Tag || {{'$forwarding', _} = Tag, _, _} <- maps:values(Calls)] =/= [].
is_former(Channel) -> is_tuple(Channel).
is_consumer({_, _, To, _, _}) -> string:prefix(To, "fdn.durable.") =/= nomatch.
is_at_former(Id, State) -> lists:member(Id, former_offers(State)).
former_sends(State) -> former_offers(State) =/= [].
former_offers(#{links := Links}) -> [Id || {{former, _}, #{offered := Ids}} <- maps:to_list(Links), Id <- Ids].

drain(Id, #{offers := Offers} = State) ->
    send({former, element(2, maps:get(Id, Offers))}, {?UNSUBSCRIBE, drain, Id, 0, nil}, State).

%% The node has accepted, refused or ended a SUBSCRIBE.
on_offer(Channel, Kind, Id, #{links := Links} = State) ->
    #{Channel := #{offered := Ids} = Link} = Links,
    Noted = State#{links := Links#{Channel := Link#{offered := [Id || Kind =:= ?REPLY] ++ (Ids -- [Id])}}},
    case Kind of
        ?REPLY -> drain(Id, Noted);
        ?END -> ping(none, Channel, nil, Noted);  % BYE must not overtake the last replies
        ?ERROR -> Noted
    end.

may_release(#{held := Held} = State) ->
    not queue:is_empty(Held) andalso (not former_sends(State) orelse queue:len(Held) > ?QUEUE_MAX).

%% One message at a time, because this process also answers the node's heartbeats.
release(#{held := Held} = State) ->
    case may_release(State) of
        true ->
            {Channel, Envelope} = queue:get(Held),
            deliver(Channel, Envelope, State#{held := queue:drop(Held)});
        false ->
            State
    end.

%% --- casts and events (section 9.4) -------------------------------------------------------------------------------

backlog(Channel, #{links := Links}) ->
    case Links of
        #{Channel := #{waiting := Waiting}} -> length(Waiting);
        _ -> 0
    end.

%% Sends the casts and events that handlers have left in the mailbox.
take_posts(State) ->
    receive {post, _, _} = Post -> take_posts(on(Post, State)) after 0 -> State end.

send_post(Channel, Envelope, State) ->
    case send(Channel, Envelope, State) of
        #{links := #{Channel := _}} = Sent -> {ok, add_unconfirmed(Channel, 1, Sent)};
        Lost -> refuse(unreachable, "no node is connected", Lost)
    end.

%% A program may ignore the result of `publish`, so the refusal also counts as a loss.
refuse(Code, Reason, State) ->
    Why = failure(Code, ["a cast or an event is dropped: ", Reason]),
    {{error, Why}, report_loss(Why, State)}.

report_loss(#{message := Message} = Why, State) -> report(Message, State#{loss := Why}).

unconfirmed(Channel, #{links := Links}) -> maps:get(unconfirmed, maps:get(Channel, Links, #{}), 0).

add_unconfirmed(_, 0, State) ->
    State;
add_unconfirmed(Channel, Count, #{links := Links} = State) ->
    #{Channel := Link} = Links,
    State#{links := Links#{Channel := Link#{unconfirmed => unconfirmed(Channel, State) + Count}}}.

report_unconfirmed(Reason, #{links := Links} = State) ->
    lists:foldl(fun(Channel, Now) -> report_unconfirmed(Channel, Reason, Now) end, State, maps:keys(Links)).

report_unconfirmed(Channel, Reason, State) ->
    case unconfirmed(Channel, State) of
        0 ->
            State;
        Count ->
            Why = failure(unreachable, [integer_to_list(Count), " casts or events may not have arrived: ", Reason]),
            report_loss(Why, add_unconfirmed(Channel, -Count, State))
    end.

%% The node answers a ping after it has taken the connection's earlier messages.
confirm(Channel, #{last_id := Last} = State) ->
    case unconfirmed(Channel, State) of
        0 -> State;
        Count -> await(Last + 1, ping({'$confirm', Channel, Count}, Channel, nil, State))
    end.

%% Handles all messages except further requests, until a call has ended.
await(Id, #{calls := Calls} = State) when is_map_key(Id, Calls) ->
    receive Message when is_atom(Message); element(1, Message) =/= request -> await(Id, on(Message, State)) end;
await(_, State) ->
    State.

%% --- connecting ---------------------------------------------------------------------------------------------------

dial_any(#{endpoints := Endpoints} = State) -> dial_any(Endpoints, State, #{code => <<"config">>, message => <<"no endpoints">>}).

dial_any([], _, Why) -> {error, Why};
dial_any([Endpoint | Others], State, _) ->
    case dial(coordination, Endpoint, State) of
        {ok, #{<<"identity">> := Node}, Connected} ->
            maps:get(owner, State) ! {fdn, connected, Node},
            Rotated = Others ++ (maps:get(endpoints, State) -- Others),  % after a loss, this node is the last to try
            {ok, Connected#{node => Node, endpoints := Rotated, pings := 0, last_report := none}};
        {error, Why} ->
            dial_any(Others, State, Why)
    end.

dial(Channel, Endpoint, #{epoch := Last, links := Links} = State) ->
    Epoch = Last + 1,
    #{cluster := Cluster, id := Id, name := Name} = State,
    Hello = #{
        versions => [1, 1], cluster => Cluster, channel => Channel, epoch => Epoch, role => client,
        features => [attachments, handover], identity => #{node => Id, name => Name}
    },
    Unreachable = {error, #{code => <<"unreachable">>, message => <<Endpoint/binary, " does not answer">>}},
    %% Credit bounds the socket's queue. At a low watermark, a silent node would suspend this process.
    case zmtp:connect(Endpoint, [{high_watermark, 1 bsl 30}]) of
        {ok, Connection} ->
            Link = #{zmtp => Connection, epoch => Epoch, sent => [0, 0], granted => [0, 0], waiting => [], unread => [],
                     is_paused => Channel =/= coordination andalso is_forwarding(State),
                     offered => []},  % the SUBSCRIBEs that the node has accepted, and has not ended
            transmit(Link, ?HELLO, <<>>, 0, 0, Hello),
            case zmtp:receive_message(Connection, ?PATIENCE_MS) of
                {[Message | _], #{socket := Socket} = Fed} ->
                    case envelopes(Message) of
                        [[?WELCOME, _, _, _, _, Welcome] | _] ->
                            inet:setopts(Socket, [{active, once}]),
                            Open = Link#{zmtp := Fed, granted := granted(maps:get(<<"credit">>, Welcome, [0, 0]))},
                            {ok, Welcome, State#{epoch := Epoch, links := Links#{Channel => Open}}};
                        [[?REFUSED, _, _, _, _, #{<<"code">> := Code, <<"reason">> := Reason}] | _] ->
                            zmtp:close(Connection),
                            {error, #{code => Code, message => Reason}}
                    end;
                {error, _} ->
                    zmtp:close(Connection),
                    Unreachable
            end;
        {error, _} ->
            Unreachable
    end.

granted([0, 0]) -> [infinity, infinity];  % an atom is greater than any number
granted(Credit) -> Credit.

%% Coordination is last, because its end fails a worker's open runs.
leave_all(Links) -> [leave(Link) || {_, Link} <- lists:reverse(lists:keysort(1, maps:to_list(Links)))].

leave(#{zmtp := Connection} = Link) ->
    transmit(Link, ?BYE, <<>>, 0, 0, #{reason => done}),
    zmtp:close(Connection).

%% Ends all connections to the node of the broken channel.
lost(Broken, Reason, #{owner := Owner, links := Links, calls := Calls} = State) ->
    Ended = maps:filter(fun(Channel, _) -> is_former(Channel) =:= is_former(Broken) end, Links),
    Failed = maps:filter(fun(_, {_, Channel, _}) -> is_former(Channel) =:= is_former(Broken) end, Calls),
    [zmtp:abort(Connection) || #{zmtp := Connection} <- maps:values(Ended)],
    Reported = report_unconfirmed(Reason, State#{links := Ended}),
    Left = Reported#{links := maps:without(maps:keys(Ended), Links), calls := maps:without(maps:keys(Failed), Calls)},
    Fail = fun({Tag, _, _}, Now) -> finish(Tag, error, failure(unreachable, Reason), Now) end,
    case is_former(Broken) of
        true ->
            lists:foldl(Fail, Left, maps:values(Failed));
        false ->
            Owner ! {fdn, lost, Reason},
            self() ! redial,
            #{held := Held} = Left,
            Casts = queue:filter(fun({_, [Kind | _]}) -> Kind =/= ?CALL end, Held),
            lists:foldl(Fail, Left#{notice := none, held := Casts}, maps:values(Failed))
    end.

%% --- sending ------------------------------------------------------------------------------------------------------

send(Channel, Envelope, #{links := Links} = State) when is_map_key(Channel, Links) ->
    #{Channel := #{waiting := Waiting} = Link} = Links,
    case Envelope of
        {Kind, _, _, _, _} when Kind =:= ?CALL; Kind =:= ?CAST; Kind =:= ?EVENT ->
            State#{links := Links#{Channel := pump(Link#{waiting := Waiting ++ [Envelope]})}};
        {Kind, To, Id, Deadline, Body} ->
            transmit(Link, Kind, To, Id, Deadline, Body),
            State
    end;
send(Channel, _, #{links := Links} = State) when is_tuple(Channel); not ?IS_CONNECTED(Links) ->
    State;  % the node is gone, and this with it
send(Channel, Envelope, #{node := #{<<"endpoints">> := Endpoints}} = State) ->
    case dial(Channel, maps:get(atom_to_binary(Channel), Endpoints), State) of
        {ok, _, Connected} -> send(Channel, Envelope, Connected);
        {error, #{message := Message}} -> lost(Channel, Message, State)
    end.

pump(#{is_paused := true} = Link) ->
    Link;
pump(#{waiting := [{Kind, To, Id, Deadline, Body} | Others], sent := [M, B], granted := [Ms, Bs]} = Link) when M < Ms, B < Bs ->
    pump(Link#{waiting := Others, sent := [M + 1, B + transmit(Link, Kind, To, Id, Deadline, Body)]});
pump(Link) ->
    Link.

%% The deadline is when nobody waits any more, 0 for never; what is left is written as the envelope leaves.
transmit(#{zmtp := Connection}, Kind, To, Id, Deadline, Body) ->
    Left = case Deadline of
        0 -> 0;
        _ -> max(1, Deadline - now_ms())  % a moment later it is cancelled
    end,
    Packed = msgpack:encode(Body),
    Head = [1, 16#91, 16#96 | lists:map(fun msgpack:encode/1, [Kind, To, Id, Left])],
    Frames = case iolist_size(Packed) >= ?LARGE of
        true -> [[Head, msgpack:encode(#{6 => [0]}), msgpack:encode({ext, 3, <<0, 0>>})], Packed];
        false -> [[Head, 16#c0, Packed]]
    end,
    zmtp:send(Connection, Frames),  % when that fails, tcp_closed follows
    iolist_size(Frames).

%% --- what comes in ------------------------------------------------------------------------------------------------

%% What cannot be read is dropped, and nothing is answered (section 8).
envelopes([<<1, Batch/binary>> | Beside]) ->
    try [whole(Each ++ lists:nthtail(length(Each), [0, <<>>, 0, 0, nil, nil]), Beside) || Each <- msgpack:decode(Batch)]
    catch error:_ -> []
    end;
envelopes(_) ->
    [].

%% Put what came beside the batch into the body.
whole([Kind, To, Id, Deadline, #{6 := Indexes} = Meta, Body | _], Beside) ->
    Parts = [lists:nth(Index + 1, Beside) || Index <- Indexes],
    Whole = case Body of
        {ext, 3, <<Index:16>>} ->
            {Before, [Packed | After]} = lists:split(Index, Parts),
            fill(msgpack:decode(Packed), Before ++ After);
        _ ->
            fill(Body, Parts)
    end,
    [Kind, To, Id, Deadline, Meta, Whole];
whole(Envelope, _) ->
    lists:sublist(Envelope, 6).

fill({ext, 1, <<Index:16>>}, Parts) -> {octets, lists:nth(Index + 1, Parts)};
fill(Items, Parts) when is_list(Items) -> [fill(Item, Parts) || Item <- Items];
fill(Map, Parts) when is_map(Map) -> maps:map(fun(_, Item) -> fill(Item, Parts) end, Map);
fill(Value, _) -> Value.

on_error(0, #{<<"code">> := Code, <<"message">> := Message}, State) ->
    report_loss(failure(Code, ["the node refused a cast or an event: ", Message]), State);
on_error(Id, #{<<"message">> := Message}, #{offers := Offers} = State) when is_map_key(Id, Offers) ->
    report([element(3, maps:get(Id, Offers)), ": ", Message], State);
on_error(_, _, State) ->
    State.

on_envelope(_, [?ITEM, _, Id, _, _, Body], #{calls := Calls} = State) when is_map_key(Id, Calls) ->
    tell(State, element(1, maps:get(Id, Calls)), item, Body),
    State;
on_envelope(Channel, [Kind, _, Id, _, _, Body], #{offers := Offers} = State) when Kind =:= ?REPLY; Kind =:= ?END; Kind =:= ?ERROR ->
    Noted = case is_map_key(Id, Offers) of true -> on_offer(Channel, Kind, Id, State); false -> State end,
    {Tag, _, Left} = case Noted of
        #{calls := #{Id := {_, Channel, _}}} -> take_call(Id, Noted);
        _ -> {none, none, Noted}
    end,
    What = case Kind of
        ?REPLY -> reply;
        ?END when Body =:= nil -> 'end';
        _ -> error
    end,
    finish(Tag, What, Body, case Kind of ?ERROR -> on_error(Id, Body, Left); _ -> Left end);
on_envelope(Channel, [Kind | _] = Envelope, #{held := Held} = State) when Kind =:= ?EVENT; Kind =:= ?CALL; Kind =:= ?CAST ->
    case is_former(Channel) of
        true -> deliver(Channel, Envelope, State);
        false -> release(State#{held := queue:in({Channel, Envelope}, Held)})
    end;
on_envelope(Channel, [?CREDIT, <<>>, _, _, _, [Epoch | Totals]], #{links := Links} = State) ->
    case Links of
        #{Channel := #{epoch := Epoch, granted := Granted} = Link} ->
            Raised = lists:zipwith(fun max/2, Granted, Totals),
            State#{links := Links#{Channel := pump(Link#{granted := Raised})}};
        _ ->
            State
    end;
on_envelope(coordination, [?CORE, <<"fdn.draining">>, _, _, _, Body], #{links := #{coordination := _}} = State) ->
    State#{notice := Body};
on_envelope(Channel, [?BYE | _], State) ->
    on_end(Channel, <<"the node said goodbye">>, State);
on_envelope(_, _, State) ->
    State.  % of a later version

deliver(Channel, [?EVENT, Subject, Id, _, #{?META_ORIGIN := Origin, ?META_STAMP := Number}, Body], #{stamps := {New, Old}} = State) ->
    Stamp = {Id, Origin, Number},
    Stamps = case map_size(New) < ?STAMPS_MAX of true -> {New#{Stamp => true}, Old}; false -> {#{Stamp => true}, New} end,
    case is_map_key(Stamp, New) orelse is_map_key(Stamp, Old) of
        true -> State;
        false -> deliver(Channel, [?EVENT, Subject, Id, 0, nil, Body], State#{stamps := Stamps})
    end;
deliver(_, [?EVENT, Subject, Id, _, _, Body], #{offers := Offers} = State) when is_map_key(Id, Offers) ->
    tell(State, element(1, maps:get(Id, Offers)), event, {Subject, Body}),
    State;
deliver(Channel, [Kind, To, Id, _, _, Body], #{offers := Offers} = State) when Kind =:= ?CALL; Kind =:= ?CAST ->
    put(?HANDLER_BACKLOG, #{data => backlog(data, State), events => backlog(events, State)}),
    {Answer, Result} =
        try
            [Handler | _] = [Each || {_, data, Name, _, Each} <- maps:values(Offers), Name =:= To],
            Value = Handler(Body),
            {?REPLY, Kind =:= ?CALL andalso packed(Value)}
        catch _:Reason ->
            {?ERROR, #{code => error, message => unicode:characters_to_binary(io_lib:format("~tp", [Reason]))}}
        end,
    erase(?HANDLER_BACKLOG),
    case Kind of
        ?CALL -> send(Channel, {Answer, <<>>, Id, 0, Result}, State);
        ?CAST when Answer =:= ?ERROR -> report(["a cast to ", To, " failed: ", maps:get(message, Result)], State);
        ?CAST -> State
    end;
deliver(_, _, State) ->
    State.
