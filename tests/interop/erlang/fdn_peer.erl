%% Does what it is told on standard input, and says what happened: see ../README.md.
-module(fdn_peer).
-export([main/0]).

main() ->
    Input = open_port({fd, 0, 1}, [stream, binary, eof]),
    loop(Input, <<>>, none).

loop(Input, Buffer, Client) ->
    receive
        {Input, {data, Data}} ->
            [Rest | Lines] = lists:reverse(binary:split(<<Buffer/binary, Data/binary>>, <<"\n">>, [global])),
            loop(Input, Rest, lists:foldl(fun(Line, Now) -> obey(Input, msgpack:decode(binary:decode_hex(Line)), Now) end, Client, lists:reverse(Lines)));
        {Input, eof} ->
            halt();
        {fdn, connected, Node} ->
            say(Input, #{connected => who(Node)}),
            loop(Input, Buffer, Client);
        {fdn, lost, Reason} ->
            say(Input, #{lost => Reason}),
            loop(Input, Buffer, Client);
        {fdn, Id, What, Body} ->
            say(Input, case What of
                item -> #{re => Id, item => Body};
                event -> #{re => Id, to => element(1, Body), event => element(2, Body)};
                error -> #{re => Id, error => Body};
                reply -> #{re => Id, ok => Body};
                'end' -> #{re => Id, ok => 'end'}
            end),
            loop(Input, Buffer, Client)
    end.

say(Output, Line) ->
    port_command(Output, [binary:encode_hex(iolist_to_binary(msgpack:encode(Line))), $\n]).

handler(<<"sample">>) ->
    Samples = #{<<"fraction">> => 0.75, <<"huge">> => 1 bsl 64, <<"negative">> => -(1 bsl 63) - 1, <<"object">> => self()},
    fun(Name) -> maps:get(Name, Samples) end;
handler(<<"slow">>) ->
    fun(_) -> timer:sleep(50) end;
handler(_) ->
    fun(Request) -> Request end.

who(Node) -> maps:with([<<"node">>, <<"name">>], Node).

obey(Output, #{<<"id">> := Id, <<"do">> := Do} = Told, Client) ->
    To = maps:get(<<"to">>, Told, <<>>),
    Body = maps:get(<<"body">>, Told, nil),
    case Do of
        <<"connect">> ->
            Client =/= none andalso fdn:stop(Client),
            #{<<"endpoints">> := Endpoints, <<"cluster">> := Cluster} = Told,
            case fdn:start(#{endpoints => Endpoints, cluster => Cluster, name => maps:get(<<"name">>, Told, <<"erlang">>)}) of
                {ok, Fresh, Node} ->
                    say(Output, #{connected => who(Node)}),
                    say(Output, #{re => Id, ok => who(Node)}),
                    Fresh;
                {error, Why} ->
                    say(Output, #{re => Id, error => Why}),
                    none
            end;
        _ when Do =:= <<"call">>; Do =:= <<"stream">> ->
            Channel = binary_to_existing_atom(maps:get(<<"channel">>, Told, <<"data">>)),
            fdn:call(Client, Id, To, Body, #{channel => Channel, timeout_ms => maps:get(<<"timeout_ms">>, Told, 5000)}),
            Client;
        <<"subscribe">> ->
            fdn:subscribe(Client, Id, To, maps:get(<<"queue">>, Told, <<>>)),
            Client;
        <<"serve">> ->
            fdn:serve(Client, Id, To, handler(maps:get(<<"as">>, Told)), maps:with([<<"pattern">>], Told)),
            Client;
        _ ->
            case Do of
                <<"cancel">> -> fdn:cancel(Client, maps:get(<<"of">>, Told));
                <<"publish">> -> fdn:publish(Client, To, Body);
                <<"bye">> -> fdn:stop(Client);
                <<"nothing">> -> ok
            end,
            say(Output, #{re => Id, ok => nil}),
            Do =:= <<"bye">> andalso halt(),
            Client
    end.
