-- Runs the commands on standard input and reports their results: see ../README.md.
package.path = arg[0]:gsub("peer%.lua$", "?.lua")
local ffi, mp, fdn = require("ffi"), require("msgpack"), require("fdn")
ffi.cdef("long read(int, void *, size_t);")
local K, commands, calls, client = fdn.kinds, {}, {}, nil
local HEX, OCTET = {}, {}
for number = 0, 255 do
  local digits, octet = ("%02x"):format(number), string.char(number)
  HEX[octet], OCTET[digits] = digits, octet
end

local function say(line)
  io.stdout:write(mp.encode(line):gsub(".", HEX), "\n")
  io.stdout:flush()
end

local function answer(command)
  return function(kind, body)
    local key = kind == K.ITEM and "item" or kind == K.ERROR and "error" or "ok"
    say({ re = command.id, [key] = kind == K.END and "end" or body })
  end
end

local function done(command) say({ re = command.id, ok = mp.null }) end
local function named(node) return { node = node.node, name = node.name } end

function commands.connect(command)
  if client then client:close() end
  client = nil
  local keys = command.keys
  if keys then
    command.keys = { public = keys.public.data, secret = keys.secret.data, nodes = {} }
    for key in keys.nodes.data:gmatch(("."):rep(32)) do table.insert(command.keys.nodes, key) end
  end
  function command.on_connected(node) say({ connected = named(node) }) end
  function command.on_lost(reason) say({ lost = reason }) end
  client = fdn.connect(command)
  say({ re = command.id, ok = named(client.node) })
end

function commands.call(command) calls[command.id] = client:begin(command, answer(command)) end
function commands.serve(command) client:serve(command.to, function(body) return body end, answer(command)) end
commands.stream, commands.nothing = commands.call, done

function commands.subscribe(command)
  local function on_event(subject, body) say({ re = command.id, event = body, to = subject }) end
  client:subscribe(command.to, command.queue, on_event, answer(command))
end

function commands.cancel(command)
  client:cancel(calls[command.of])
  done(command)
end

function commands.publish(command)
  client:publish(command.to, command.body)
  done(command)
end

function commands.bye(command)
  client:close()
  done(command)
  os.exit(0)
end

local function run(line)
  local command = mp.decode((line:gsub("..", OCTET)))
  local succeeded, failure = pcall(commands[command["do"]], command)
  if succeeded then return end
  assert(type(failure) == "table", failure)
  say({ re = command.id, error = failure })
end

local buffer, input = ffi.new("char[65536]"), ""
while true do
  local polled, readable = pcall(function() return not client or client:poll(0) end)
  if not polled then
    assert(type(readable) == "table", readable)
    say({ lost = readable.message })
  elseif readable then
    local size = ffi.C.read(0, buffer, ffi.sizeof(buffer))
    if size <= 0 then os.exit(0) end
    local lines, rest = (input .. ffi.string(buffer, size)):match("^(.*\n)(.*)$")
    input = rest or input .. ffi.string(buffer, size)
    for line in (lines or ""):gmatch("%x+") do run(line) end
  end
end
