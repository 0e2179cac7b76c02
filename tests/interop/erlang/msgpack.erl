%% MessagePack, as much of it as the wire of fdn needs: nil, true, false, numbers, text as binaries, {octets, Binary}, lists,
%% maps and {ext, Type, Binary}.
-module(msgpack).
-export([encode/1, decode/1, take/1]).

-define(DEPTH_MAX, 128).

%% Fails for a value that would not arrive equal. {packed, IoData} is a value that is encoded already.
encode({packed, Packed}) -> Packed;
encode(nil) -> <<16#c0>>;
encode(false) -> <<16#c2>>;
encode(true) -> <<16#c3>>;
encode(N) when is_float(N) -> <<16#cb, N/float>>;
encode(N) when is_integer(N), N >= 1 bsl 64 orelse N < -(1 bsl 63) -> error({more_than_64_bits, N});
encode(N) when is_integer(N), N >= -32, N < 128 -> <<N>>;
encode(N) when is_integer(N), N < 0 -> <<16#d3, N:64>>;
encode(N) when is_integer(N), N < 16#100 -> <<16#cc, N>>;
encode(N) when is_integer(N), N < 16#10000 -> <<16#cd, N:16>>;
encode(N) when is_integer(N) -> <<16#cf, N:64>>;
encode(Text) when is_atom(Text) -> encode(atom_to_binary(Text));
encode(Text) when is_binary(Text) -> [head(byte_size(Text), 16#a0, 32, 16#d9, 16#da), Text];
encode({octets, Octets}) -> [head(byte_size(Octets), 0, 0, 16#c4, 16#c5), Octets];
encode({ext, Type, Data}) -> [head(byte_size(Data), 0, 0, 16#c7, 16#c8), <<Type/signed>>, Data];
encode(Items) when is_list(Items) -> [head(length(Items), 16#90, 16, none, 16#dc) | lists:map(fun encode/1, Items)];
encode(Map) when is_map(Map) ->
    [head(map_size(Map), 16#80, 16, none, 16#de) | [[encode(Key), encode(Item)] || {Key, Item} <- maps:to_list(Map)]].

%% The header of a size: in one octet below the limit, else in 8 bits (if there is such a header), 16 or 32.
head(Size, Small, Limit, _, _) when Size < Limit -> <<(Small bor Size)>>;
head(Size, _, _, First, _) when Size < 16#100, First =/= none -> <<First, Size>>;
head(Size, _, _, _, Next) when Size < 16#10000 -> <<Next, Size:16>>;
head(Size, _, _, _, Next) -> <<(Next + 1), Size:32>>.

%% Fails when the octets are not one value.
decode(Octets) ->
    {Value, <<>>} = take(Octets),
    Value.

%% The first value, and what is behind it.
take(Octets) -> take(Octets, 0).

take(_, Depth) when Depth > ?DEPTH_MAX -> error(nested_too_deep);
take(<<0:1, N:7, Rest/binary>>, _) -> {N, Rest};
take(<<16#8:4, Count:4, Rest/binary>>, Depth) -> map(Count, Rest, Depth, #{});
take(<<16#9:4, Count:4, Rest/binary>>, Depth) -> list(Count, Rest, Depth, []);
take(<<2#101:3, Size:5, Text:Size/binary, Rest/binary>>, _) -> {text(Text), Rest};
take(<<2#111:3, N:5, Rest/binary>>, _) -> {N - 32, Rest};
take(<<16#c0, Rest/binary>>, _) -> {nil, Rest};
take(<<16#c2, Rest/binary>>, _) -> {false, Rest};
take(<<16#c3, Rest/binary>>, _) -> {true, Rest};
take(<<16#c4, Size, Octets:Size/binary, Rest/binary>>, _) -> {{octets, Octets}, Rest};
take(<<16#c5, Size:16, Octets:Size/binary, Rest/binary>>, _) -> {{octets, Octets}, Rest};
take(<<16#c6, Size:32, Octets:Size/binary, Rest/binary>>, _) -> {{octets, Octets}, Rest};
take(<<16#c7, Size, Type/signed, Data:Size/binary, Rest/binary>>, _) -> {{ext, Type, Data}, Rest};
take(<<16#c8, Size:16, Type/signed, Data:Size/binary, Rest/binary>>, _) -> {{ext, Type, Data}, Rest};
take(<<16#c9, Size:32, Type/signed, Data:Size/binary, Rest/binary>>, _) -> {{ext, Type, Data}, Rest};
take(<<16#ca, N:32/float, Rest/binary>>, _) -> {N, Rest};
take(<<16#cb, N:64/float, Rest/binary>>, _) -> {N, Rest};
take(<<16#cc, N, Rest/binary>>, _) -> {N, Rest};
take(<<16#cd, N:16, Rest/binary>>, _) -> {N, Rest};
take(<<16#ce, N:32, Rest/binary>>, _) -> {N, Rest};
take(<<16#cf, N:64, Rest/binary>>, _) -> {N, Rest};
take(<<16#d0, N:8/signed, Rest/binary>>, _) -> {N, Rest};
take(<<16#d1, N:16/signed, Rest/binary>>, _) -> {N, Rest};
take(<<16#d2, N:32/signed, Rest/binary>>, _) -> {N, Rest};
take(<<16#d3, N:64/signed, Rest/binary>>, _) -> {N, Rest};
take(<<Head, Type/signed, Tail/binary>>, _) when Head >= 16#d4, Head =< 16#d8 ->
    <<Data:(1 bsl (Head - 16#d4))/binary, Rest/binary>> = Tail,
    {{ext, Type, Data}, Rest};
take(<<16#d9, Size, Text:Size/binary, Rest/binary>>, _) -> {text(Text), Rest};
take(<<16#da, Size:16, Text:Size/binary, Rest/binary>>, _) -> {text(Text), Rest};
take(<<16#db, Size:32, Text:Size/binary, Rest/binary>>, _) -> {text(Text), Rest};
take(<<16#dc, Count:16, Rest/binary>>, Depth) -> list(Count, Rest, Depth, []);
take(<<16#dd, Count:32, Rest/binary>>, Depth) -> list(Count, Rest, Depth, []);
take(<<16#de, Count:16, Rest/binary>>, Depth) -> map(Count, Rest, Depth, #{});
take(<<16#df, Count:32, Rest/binary>>, Depth) -> map(Count, Rest, Depth, #{}).

text(Octets) ->
    Octets = unicode:characters_to_binary(Octets).

list(0, Rest, _, Items) -> {lists:reverse(Items), Rest};
list(Count, Octets, Depth, Items) ->
    {Item, Rest} = take(Octets, Depth + 1),
    list(Count - 1, Rest, Depth, [Item | Items]).

map(0, Rest, _, Map) -> {Map, Rest};
map(Count, Octets, Depth, Map) ->
    {Key, Tail} = take(Octets, Depth + 1),
    {Item, Rest} = take(Tail, Depth + 1),
    map(Count - 1, Rest, Depth, Map#{Key => Item}).
