-- An fdn client for LuaJIT, following docs/spec/0001-wire.md: one thread, no windows for streams.
--
--   local client = require("fdn").connect({ endpoints = { "tcp://127.0.0.1:7400" } })
--   print(client:call({ to = "math.add", body = { a = 2, b = 3 } }))
--   client:close()
--
-- Errors are tables with `code` and `message`.
local mp, zmq, Link = require("msgpack"), require("zmq"), require("link")
local K = Link.kinds
local TIMEOUT_MS, PAUSE_MIN_MS, PAUSE_MAX_MS = 5000, 50, 2000
local Client = { kinds = K }

local function ignore() end

local function raise_errors(kind, body)
  if kind == K.ERROR then error(body) end
end

local function random_hex(octets)
  local source = assert(io.open("/dev/urandom", "rb"))
  local digits = source:read(octets):gsub(".", function(octet) return ("%02x"):format(octet:byte()) end)
  source:close()
  return digits
end

local function next_id(self)
  self.last_id = self.last_id + 1
  return self.last_id
end

local function dial(self, channel, endpoint)
  local options = channel == "coordination" and { rcvhwm = 0, heartbeat_ivl = 1000, heartbeat_timeout = 5000 } or {}
  if self.keys then
    options.curve_publickey, options.curve_secretkey, options.curve_serverkey = self.keys.public, self.keys.secret, self.node_key
  end
  self.links[channel] = Link.open(zmq.dial(self.context, endpoint, options), {
    versions = mp.array({ 1, 1 }), cluster = self.cluster, channel = channel, epoch = next_id(self), role = "client",
    identity = self.identity, features = mp.array({ "attachments" }),
  })
  return self.links[channel]
end

-- Send a CALL or SUBSCRIBE, and keep it until it is answered.
local function ask(self, request)
  self:link(request.channel):send(request)
  self.pending[request.id] = request
  return request.id
end

local function lose(self, reason)
  local pending = self.pending
  for _, link in pairs(self.links) do link.socket:close() end
  self.links, self.pending, self.node = {}, {}, nil
  self.on_lost(reason)
  for _, request in pairs(pending) do
    if request.kind == K.CALL then request.on_answer(K.ERROR, { code = "unreachable", message = reason }) end
  end
end

local function find_node(self)
  local failure = { code = "config", message = "no endpoint was given" }
  for _, endpoint in ipairs(self.endpoints) do
    for _, key in ipairs(self.keys and self.keys.nodes or { false }) do
      self.node_key = key
      local welcome, result = pcall(dial, self, "coordination", endpoint)
      if welcome then
        self.node = result.identity
        for _, subscription in pairs(self.subscriptions) do ask(self, subscription) end
        self.pause_ms = PAUSE_MIN_MS
        return self.on_connected(self.node)
      end
      if not result.retry then error(result) end
      failure = result
    end
  end
  error(failure)
end

local function redial(self)
  local found, failure = pcall(find_node, self)
  if found then return end
  if self.node then lose(self, failure.message) end
  self.redial_at = zmq.now_ms() + self.pause_ms * (0.5 + tonumber(random_hex(1), 16) / 510)
  self.pause_ms = math.min(2 * self.pause_ms, PAUSE_MAX_MS)
  if not failure.retry then error(failure) end
end

local function handle(self, link, envelope)
  local kind, id, body = envelope.kind, envelope.id, envelope.body
  local request, subscription = self.pending[id], self.subscriptions[id]
  if kind == K.CALL or kind == K.CAST then
    local succeeded, result = pcall(self.services[envelope.to], body)
    if not succeeded and type(result) ~= "table" then result = { code = "remote", message = tostring(result) } end
    if not succeeded then result.retryable = false end
    if kind == K.CALL and self.links.data == link then
      link:send({ kind = succeeded and K.REPLY or K.ERROR, id = id, body = result })
    end
  elseif kind == K.EVENT and subscription then
    subscription.on_event(envelope.to, body)
  elseif kind == K.CREDIT and envelope.to == "" then
    link:grant(unpack(body))
  elseif kind == K.BYE then
    lose(self, "the node said BYE")
  elseif kind == K.ERROR and subscription then
    self.pending[id], self.subscriptions[id] = nil, nil
    subscription.on_answer(kind, body)
  elseif kind == K.ERROR and id == 0 then
    io.stderr:write("fdn: ", body.message, "\n")
  elseif request and (kind == K.REPLY or kind == K.ERROR or kind == K.ITEM or kind == K.END) then
    if kind ~= K.ITEM then self.pending[id] = nil end
    request.on_answer(kind == K.END and body ~= mp.null and K.ERROR or kind, body)
  end
end

local function read(self, channel, link)
  local ended = link.socket:ended()
  for envelope in link.receive, link do
    handle(self, link, envelope)
    if self.links[channel] ~= link then return end
  end
  if ended then lose(self, "the connection has ended") end
end

local function register(self, request, on_answer)
  request.kind, request.id, request.on_answer = K.SUBSCRIBE, next_id(self), on_answer or raise_errors
  self.subscriptions[ask(self, request)] = request
end

-- Options: `endpoints`, `cluster`, `name`, `on_connected`, `on_lost`, and `keys`.
-- `keys` holds `public`, `secret` and the list `nodes`, with 32 octets for each key.
function Client.connect(options)
  local name = options.name or "lua"
  local self = setmetatable({
    endpoints = options.endpoints, cluster = options.cluster or "fdn", keys = options.keys,
    on_connected = options.on_connected or ignore, on_lost = options.on_lost or ignore,
    identity = { node = name .. "-" .. random_hex(8), name = name }, last_id = tonumber("0x" .. random_hex(6)),
    context = zmq.context(), links = {}, pending = {}, subscriptions = {}, services = {}, redial_at = 0,
  }, { __index = Client })
  local found, failure = pcall(find_node, self)
  if found then return self end
  self:close()
  error(failure)
end

-- Return the link of a channel. The first use dials it.
function Client:link(channel)
  if not self.node then redial(self) end
  if not self.node then error({ code = "unreachable", message = "no node answers", retryable = true }) end
  return self.links[channel] or dial(self, channel, self.node.endpoints[channel])
end

-- Start a call (`to`, `body`, `channel`, `timeout_ms`) and return its id.
-- `on_answer(kind, body)` receives each ITEM, and then one REPLY, END or ERROR.
function Client:begin(call, on_answer)
  return ask(self, {
    kind = K.CALL, to = call.to, id = next_id(self), body = call.body, channel = call.channel or "data",
    deadline = zmq.now_ms() + (call.timeout_ms or TIMEOUT_MS), on_answer = on_answer,
  })
end

-- Make a call and return its reply.
function Client:call(call)
  local kind, body
  local id = self:begin(call, function(...) if not kind then kind, body = ... end end)
  while not kind do self:poll() end
  raise_errors(kind, body)
  if kind == K.REPLY then return body end
  self:cancel(id)
  error({ code = "bad_request", message = call.to .. " answers with a stream: use begin()" })
end

function Client:cancel(id, code)
  local request = self.pending[id]
  if not request then return end
  self.pending[id], request.deadline = nil, 0 -- a CALL that still waits for credit never leaves
  self:link(request.channel):send({ kind = K.CANCEL, id = id })
  request.on_answer(K.ERROR, { code = code or "cancelled", message = "gave up the call to " .. request.to })
end

function Client:publish(subject, body) self:link("events"):send({ kind = K.EVENT, to = subject, body = body }) end

-- `on_event(subject, body)` receives the events. `queue` and `on_answer` are optional.
function Client:subscribe(pattern, queue, on_event, on_answer)
  register(self, { channel = "events", to = pattern, body = { queue = queue }, on_event = on_event }, on_answer)
end

-- `handler(body)` returns the reply, or raises.
function Client:serve(name, handler, on_answer)
  self.services[name] = handler
  register(self, { channel = "data", to = name }, on_answer)
end

-- Wait for input or a deadline, and run the callbacks. Return whether the optional `fd` is readable.
function Client:poll(fd)
  if not self.node and zmq.now_ms() >= self.redial_at then redial(self) end
  local sockets, expired, wake_at = {}, {}, self.node and zmq.now_ms() + TIMEOUT_MS or self.redial_at
  for _, link in pairs(self.links) do
    table.insert(sockets, link.socket)
    if link.inbox[1] then wake_at = 0 end
  end
  for _, request in pairs(self.pending) do wake_at = math.min(wake_at, request.deadline or wake_at) end
  local readable = zmq.wait(sockets, wake_at - zmq.now_ms(), fd)
  for _, channel in ipairs({ "data", "events", "coordination" }) do
    if self.links[channel] then read(self, channel, self.links[channel]) end
  end
  for id, request in pairs(self.pending) do
    if request.deadline and request.deadline <= zmq.now_ms() then table.insert(expired, id) end
  end
  for _, id in ipairs(expired) do self:cancel(id, "deadline_exceeded") end
  return readable
end

function Client:close()
  for _, link in pairs(self.links) do
    link.socket:set({ linger = 1000 })
    link:send({ kind = K.BYE, body = { reason = "done" } })
    link.socket:close()
  end
  if self.context then zmq.terminate(self.context) end
  self.links, self.pending, self.context = {}, {}, nil
end

return Client
