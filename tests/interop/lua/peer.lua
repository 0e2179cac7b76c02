-- Drives the Lua client for the conformance script. Each input and output line is a MessagePack map in hexadecimal.
package.path = arg[0]:gsub("[^/]*$", "?.lua;", 1) .. package.path
local ffi = require("ffi")
local fdn = require("fdn")
local mp = require("msgpack")

ffi.cdef("long read(int, void *, size_t); int usleep(unsigned);")

local STDIN, CHUNK_BYTES = 0, 65536
local commands, calls, client = {}, {}, nil

local function say(line)
  io.write(mp.encode(line):gsub(".", function(octet) return ("%02x"):format(octet:byte()) end), "\n")
  io.flush()
end

local function described(identity) return { node = identity.node, name = identity.name } end

function commands.connect(command, done)
  if client then client:close() end
  local keys = command.keys
  if keys then
    command.keys = { public = keys.public.octets, secret = keys.secret.octets, nodes = {} }
    for key in keys.nodes.octets:gmatch(("."):rep(32)) do table.insert(command.keys.nodes, key) end
  end
  function command.on_connected(identity) say({ connected = described(identity) }) end
  function command.on_lost(problem) say({ lost = problem.message }) end
  client = fdn.connect(command)
  done(nil, described(client.node))
end

function commands.call(command, done) calls[command.id] = client:begin(command, done) end

function commands.stream(command, done)
  function command.on_item(item) say({ re = command.id, item = item }) end
  commands.call(command, done)
end

function commands.cancel(command, done)
  client:cancel(calls[command.of])
  done()
end

function commands.publish(command, done)
  client:publish(command.to, command.body)
  done()
end

function commands.subscribe(command, done)
  client:subscribe(command, function(body, subject) say({ re = command.id, event = body, subject = subject }) end, done)
end

local samples = { fraction = 0.75, object = { 1, name = "mixed" }, cycle = {} }
samples.cycle.next = samples.cycle

function commands.serve(command, done)
  local function handler(body)
    if command.as == "slow" then ffi.C.usleep(50000) end
    return command.as == "sample" and assert(samples[body]) or body
  end
  client:serve(command.to, handler, done, command.pattern and { pattern = command.pattern })
end

function commands.nothing(_, done) done() end

function commands.bye(_, done)
  client:close()
  done()
  os.exit(0)
end

local function run(line)
  local command = mp.decode((line:gsub("..", function(digits) return string.char(tonumber(digits, 16)) end)))
  local function done(problem, result)
    if result == nil then result = mp.null end
    say(problem and { re = command.id, error = problem } or { re = command.id, ok = result })
  end
  local ok, problem = pcall(commands[command["do"]], command, done)
  if not ok then done(type(problem) == "table" and problem or { code = "error", message = problem }) end
end

local chunk, input = ffi.new("char[?]", CHUNK_BYTES), ""
while true do
  if not client or client:poll(1000, STDIN) then
    local size = ffi.C.read(STDIN, chunk, CHUNK_BYTES)
    if size <= 0 then break end
    input = input .. ffi.string(chunk, size)
    for newline in function() return input:find("\n", 1, true) end do
      run(input:sub(1, newline - 1))
      input = input:sub(newline + 1)
    end
  end
end
if client then client:close() end
