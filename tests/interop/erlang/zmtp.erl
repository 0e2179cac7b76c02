%% ZMTP 3.0 (rfc.zeromq.org/spec/23) as a DEALER speaks it over TCP, with the NULL mechanism. A connection is a map.
-module(zmtp).
-export([connect/2, close/1, abort/1, send/2, receive_message/2, feed/2]).

-define(GREETING, <<16#ff, 0:64, 16#7f, 3, 0, "NULL", 0:(16 * 8), 0, 0:(31 * 8)>>).
-define(READY, <<5, "READY", 11, "Socket-Type", 6:32, "DEALER", 8, "Identity", 0:32>>).
-define(PATIENCE_MS, 5000).

connect(<<"tcp://", Address/binary>>, Options) ->
    [Port | Host] = lists:reverse(binary:split(Address, <<":">>, [global])),
    Name = binary_to_list(iolist_to_binary(lists:join(":", lists:reverse(Host)))),
    case gen_tcp:connect(Name, binary_to_integer(Port), [binary, {active, false}, {nodelay, true} | Options], ?PATIENCE_MS) of
        {ok, Socket} ->
            %% What the listener says of itself is of no interest: that it is a ROUTER, we know.
            case gen_tcp:send(Socket, [?GREETING, frame(4, ?READY)]) =:= ok andalso gen_tcp:recv(Socket, 64, ?PATIENCE_MS) of
                {ok, _} ->
                    {ok, #{socket => Socket, buffer => <<>>, frames => []}};
                _ ->
                    gen_tcp:close(Socket),
                    {error, closed}
            end;
        Error ->
            Error
    end.

close(#{socket := Socket}) -> gen_tcp:close(Socket).

%% Closes without waiting for a silent peer to read the queued octets.
abort(#{socket := Socket}) ->
    inet:setopts(Socket, [{linger, {true, 0}}]),
    gen_tcp:close(Socket).

%% One message: a list of frames.
send(#{socket := Socket}, Frames) ->
    {Last, Others} = {lists:last(Frames), lists:droplast(Frames)},
    gen_tcp:send(Socket, [[frame(1, Each) || Each <- Others], frame(0, Last)]).

frame(Flags, Data) ->
    case iolist_size(Data) of
        Size when Size < 256 -> [Flags, Size, Data];
        Size -> [Flags bor 2, <<Size:64>>, Data]
    end.

%% Wait for the next message.
receive_message(Connection, TimeoutMs) ->
    case gen_tcp:recv(maps:get(socket, Connection), 0, TimeoutMs) of
        {ok, Data} ->
            case feed(Connection, Data) of
                {[], Fed} -> receive_message(Fed, TimeoutMs);
                Messages -> Messages
            end;
        Error ->
            Error
    end.

%% Take in what the socket gave: {whole messages, the connection}.
feed(#{buffer := Buffer} = Connection, Data) -> parse(Connection, <<Buffer/binary, Data/binary>>, []).

parse(Connection, <<Flags, Size:64, Data:Size/binary, Rest/binary>>, Messages) when Flags band 2 =/= 0 ->
    parse(Connection, Flags, Data, Rest, Messages);
parse(Connection, <<Flags, Size, Data:Size/binary, Rest/binary>>, Messages) when Flags band 2 =:= 0 ->
    parse(Connection, Flags, Data, Rest, Messages);
parse(Connection, Rest, Messages) ->
    {lists:reverse(Messages), Connection#{buffer := Rest}}.

parse(Connection, Flags, Data, Rest, Messages) when Flags band 4 =/= 0 ->
    answer(Connection, Data),
    parse(Connection, Rest, Messages);
parse(#{frames := Frames} = Connection, Flags, Data, Rest, Messages) when Flags band 1 =/= 0 ->
    parse(Connection#{frames := [Data | Frames]}, Rest, Messages);
parse(#{frames := Frames} = Connection, _, Data, Rest, Messages) ->
    parse(Connection#{frames := []}, Rest, [lists:reverse([Data | Frames]) | Messages]).

answer(#{socket := Socket}, <<4, "PING", _:16, Context/binary>>) -> gen_tcp:send(Socket, frame(4, [4, "PONG", Context]));
answer(_, _) -> ok.
