%% A program that never reads its mailbox. ../README.md describes its commands.
-module(program).
-export([main/1]).

main(Endpoints) ->
    Options = #{endpoints => lists:map(fun list_to_binary/1, Endpoints), cluster => <<"test">>, name => <<"program">>},
    {ok, Client, _} = fdn:start(Options),
    loop(Client).

loop(Client) ->
    case io:fread("", "~a ~s ~d") of
        {ok, [Verb, To, Count]} ->
            Run = fun(Number) -> run(Verb, Client, list_to_binary(To), Number) end,
            io:put_chars(case lists:all(Run, lists:seq(0, Count - 1)) of true -> "ok\n"; false -> "failed\n" end),
            loop(Client);
        eof ->
            halt(case fdn:stop(Client) of ok -> 0; {error, _} -> 1 end)
    end.

run(call, Client, To, Number) -> fdn:ask(Client, To, Number) =:= {reply, Number};
run(flush, Client, _, _) -> fdn:flush(Client) =:= ok;
%% Serves To with a handler that waits while another process publishes.
run(delegate, Client, To, _) ->
    fdn:serve(Client, To, To, fun(Count) ->
        Publish = fun(Number) -> ok = fdn:publish(Client, To, Number) end,
        {_, Monitor} = spawn_monitor(lists, foreach, [Publish, lists:seq(0, Count - 1)]),
        receive {'DOWN', Monitor, process, _, normal} -> <<"published">> end
    end),
    receive {fdn, To, What, _} -> What =:= reply end;
run(Verb, Client, To, Number) -> fdn:Verb(Client, To, Number) =:= ok.
