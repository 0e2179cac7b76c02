-- An fdn client for LuaJIT, written from docs/spec/0001-wire.md. Section numbers refer to that document.
-- Callbacks run inside `poll`, which every request calls. Only a program that serves or subscribes needs a polling loop.
-- An error is a table with `code` and `message` (section 4.3).
local Link = require("link")
local mp = require("msgpack")
local zmq = require("zmq")

local CALL_TIMEOUT_MS, PAUSE_MIN_MS, PAUSE_MAX_MS, LINGER_MS, MESSAGES_PER_POLL = 30000, 50, 2000, 1000, 256
local META_MISSED = 17
local RESUBSCRIBE_MS = 1000
local QUEUE_MAX = 65536 -- casts or events of handlers that wait for credit
local FOR_HANDLERS = { CALL = true, CAST = true, EVENT = true }

local M = { null = mp.null, bin = mp.bin, array = mp.array, map = mp.map }
local Client = {}
Client.__index = Client

local Error = { __tostring = function(self) return ("%s: %s"):format(self.code, self.message) end }
local function failure(code, message) return setmetatable({ code = code, message = message }, Error) end
local function notify(callback, ...) if callback then callback(...) end end

local function random_hex(octets)
  local source = assert(io.open("/dev/urandom", "rb"))
  local digits = ("%02x"):rep(octets):format(source:read(octets):byte(1, octets))
  source:close()
  return digits
end

-- Connections --------------------------------------------------------------------------------------------------------

local function link_of(self, channel)
  if self.links[channel] then return self.links[channel] end
  local target, keys = self.targets[self.target], self.options.keys
  local first = channel == "coordination"
  local options = first and { rcvhwm = 0, heartbeat_ivl = 1000, heartbeat_timeout = 5000 } or {}
  if keys then
    options.curve_serverkey, options.curve_publickey, options.curve_secretkey = target.key, keys.public, keys.secret
  end
  self.epoch = self.epoch + 1
  local endpoint = first and target.endpoint or (self.node.endpoints or {})[channel]
  self.links[channel] = Link.open(zmq.dial(self.context, tostring(endpoint), options), {
    versions = { 1, 1 }, cluster = self.options.cluster or "fdn", role = "client", identity = { node = self.id },
    channel = channel, epoch = self.epoch, features = { "attachments" },
  })
  return self.links[channel]
end

local function send(self, envelope) link_of(self, envelope.channel):send(envelope) end

local function finish(self, call, problem, result)
  self.calls[call.id], call.over = nil, true
  notify(call.on_done, problem, result)
end

local function open(self, requests, envelope)
  self.last_id = self.last_id + 1
  envelope.id = self.last_id
  send(self, envelope)
  self[requests][envelope.id] = envelope
  return envelope
end

local function report(self, line)
  if line ~= self.last_report then io.stderr:write("fdn: ", line, "\n") end
  self.last_report = line
end

local function report_unconfirmed(self, link, problem)
  local count = link.posted - link.confirmed
  if count == 0 then return end
  link.confirmed = link.posted
  self.loss = failure("unreachable", ("%d casts or events may not have arrived: %s"):format(count, problem.message))
  report(self, self.loss.message)
end

-- Ping each connection that has unconfirmed casts or events, and return these calls (section 9.4).
local function confirm(self)
  local pings = {}
  for channel, link in pairs(self.links) do
    local posted = link.posted
    local function on_done(problem)
      if problem then report_unconfirmed(self, link, problem) else link.confirmed = math.max(link.confirmed, posted) end
    end
    if link.confirmed < posted then
      pings[#pings + 1] = open(self, "calls", {
        kind = "CALL", channel = channel, to = "fdn.node.ping", deadline = zmq.now_ms() + CALL_TIMEOUT_MS, on_done = on_done,
      })
    end
  end
  return pings
end

local function disconnect(self, problem, goodbye)
  for _, link in pairs(self.links) do
    if goodbye then link:send({ kind = "BYE", body = { reason = problem.message } }) end
    link.dealer:close(goodbye and link.identity and LINGER_MS or 0)
    report_unconfirmed(self, link, problem)
  end
  local calls = self.calls
  self.links, self.calls, self.node, self.draining = {}, {}, nil, false
  for _, call in pairs(calls) do finish(self, call, problem) end
end

-- Leave the node, and schedule the next attempt unless the problem is final (section 9.3).
local function move_on(self, problem, final)
  local was_ready = self.node
  disconnect(self, problem, self.draining)
  self.target, self.failures, self.dial_at = self.target % #self.targets + 1, self.failures + 1, 0
  if self.failures % #self.targets == 0 then
    local pause_ms = math.min(PAUSE_MAX_MS, PAUSE_MIN_MS * 2 ^ (self.failures / #self.targets - 1))
    self.dial_at = zmq.now_ms() + pause_ms * (1 - tonumber(random_hex(1), 16) / 512)
    final = final or not self.was_connected
  end
  if final then self.failed, self.dial_at = problem, math.huge end
  if was_ready or (final and self.was_connected) then notify(self.options.on_lost, problem) end
end

-- Incoming envelopes, by kind ----------------------------------------------------------------------------------------

local on = {}

local function subscribe_again(self, subscription)
  subscription.due_at = nil
  subscription.repeating = subscription.confirmed
  send(self, subscription)
end

function on.WELCOME(self, _, link)
  if link.channel ~= "coordination" then return end
  self.node, self.failures, self.was_connected = link.identity, 0, true
  self.last_report = nil
  for _, subscription in pairs(self.subscriptions) do subscribe_again(self, subscription) end
  notify(self.options.on_connected, self.node)
end

function on.REFUSED(self, envelope)
  move_on(self, failure(envelope.body.code, envelope.body.reason), envelope.body.retry ~= true)
end

function on.BYE(self) move_on(self, failure("unreachable", "the node said BYE")) end

function on.CORE(self, envelope) self.draining = self.draining or envelope.to == "fdn.draining" end

function on.REPLY(self, envelope)
  local call, subscription = self.calls[envelope.id], self.subscriptions[envelope.id]
  if subscription then subscription.repeating = false end
  if call then
    notify(call.on_item, envelope.body)
    if not call.over then finish(self, call, nil, envelope.body) end
  elseif subscription and not subscription.confirmed then
    subscription.confirmed = true
    notify(subscription.on_done, nil, envelope.body)
  end
end

function on.ERROR(self, envelope)
  local problem = setmetatable(envelope.body, Error)
  local request = self.calls[envelope.id] or self.subscriptions[envelope.id]
  if request and request.repeating and problem.code ~= "denied" then
    -- A node may refuse for a while: it lacks a quorum, or still holds this client's earlier subscription.
    request.due_at = zmq.now_ms() + RESUBSCRIBE_MS
    return report(self, request.to .. ": " .. problem.message)
  end
  if envelope.id == 0 then self.loss = problem end
  self.subscriptions[envelope.id] = nil
  if request then finish(self, request, problem) end
  if envelope.id == 0 or (request and not request.on_done) then report(self, tostring(problem)) end
end

function on.ITEM(self, envelope)
  local call = envelope.to == "" and self.calls[envelope.id]
  if not call then return end
  if call.on_item then return call.on_item(envelope.body) end
  self:cancel(call, failure("bad_request", call.to .. " returns a stream: pass on_item"))
end

function on.END(self, envelope)
  local call = envelope.to == "" and self.calls[envelope.id]
  if call then finish(self, call, mp.is_map(envelope.body) and setmetatable(envelope.body, Error) or nil, mp.null) end
end

function on.EVENT(self, envelope)
  local subscription = self.subscriptions[envelope.id]
  if subscription then subscription.handler(envelope.body, envelope.to, envelope.meta[META_MISSED] or 0) end
end

function on.CALL(self, envelope, link)
  local answer = { kind = "ERROR", body = failure("not_found", "this client does not serve " .. envelope.to) }
  for _, service in pairs(self.subscriptions) do
    if service.channel == "data" and service.to == envelope.to then
      local ok, result = pcall(function() return mp.encode(service.handler(envelope.body)) end)
      answer = ok and { kind = "REPLY", encoded = result } or { kind = "ERROR", body = failure("remote", tostring(result)) }
      break
    end
  end
  answer.id = envelope.id
  if envelope.kind == "CAST" and answer.body then report(self, ("a cast to %s failed: %s"):format(envelope.to, answer.body)) end
  if envelope.kind == "CALL" and self.links[link.channel] == link then link:send(answer) end
end
on.CAST = on.CALL

local function read(self, link)
  local ended = link.dealer:ended() -- Check first, so that the last messages of an ended connection are read.
  for _ = 1, MESSAGES_PER_POLL do
    local envelopes = link:receive()
    if not envelopes then
      if ended == "denied" then return move_on(self, failure(ended, "the client's key is not authorised"), true) end
      if not ended and zmq.now_ms() < link.welcome_by then return end
      return move_on(self, failure("unreachable", "no connection to " .. self.targets[self.target].endpoint))
    end
    for _, envelope in ipairs(envelopes) do
      if not (self.is_exiting and FOR_HANDLERS[envelope.kind]) then notify(on[envelope.kind], self, envelope, link) end
      if self.links[link.channel] ~= link then return end
    end
  end
end

local function poll_once(self, timeout_ms, fd)
  local dealers, wake_at = {}, math.min(self.dial_at, zmq.now_ms() + (timeout_ms or 1000))
  for _, link in pairs(self.links) do
    dealers[#dealers + 1], wake_at = link.dealer, math.min(wake_at, link.dealer.failure and 0 or link.welcome_by)
  end
  for _, call in pairs(self.calls) do wake_at = math.min(wake_at, call.deadline) end
  for _, each in pairs(self.node and self.subscriptions or {}) do wake_at = math.min(wake_at, each.due_at or wake_at) end
  local readable = zmq.wait(dealers, wake_at - zmq.now_ms(), fd)
  for _, channel in ipairs({ "data", "events", "coordination" }) do
    if self.links[channel] then read(self, self.links[channel]) end
  end
  local now, expired = zmq.now_ms(), {}
  for _, call in pairs(self.calls) do
    if call.deadline <= now then expired[#expired + 1] = call end
  end
  for _, call in ipairs(expired) do self:cancel(call, failure("deadline_exceeded", call.to .. " did not answer in time")) end
  if self.draining and not next(self.calls) and not next(confirm(self)) then
    move_on(self, failure("unreachable", "the node is draining"))
  end
  for _, subscription in pairs(self.node and self.subscriptions or {}) do
    if (subscription.due_at or math.huge) <= now then subscribe_again(self, subscription) end
  end
  if self.dial_at <= now then
    self.dial_at = math.huge
    link_of(self, "coordination")
  end
  return readable
end

-- The API ------------------------------------------------------------------------------------------------------------

-- Handle input and timers, waiting at most `timeout_ms`. Return whether the optional descriptor `fd` is readable.
function Client:poll(timeout_ms, fd)
  self.depth = self.depth + 1
  local ok, result = pcall(poll_once, self, timeout_ms, fd)
  self.depth = self.depth - 1
  if not ok then error(result, 0) end
  return result
end

local function await_node(self, deadline)
  if self.depth == 0 then self:poll(0) end -- The node may have gone while the program was busy.
  while not self.node or self.draining do
    if self.failed then error(self.failed) end
    if zmq.now_ms() >= deadline then error(failure("unreachable", "no node answered in time")) end
    self:poll(math.min(1000, deadline - zmq.now_ms()))
  end
end

local function start(self, requests, envelope)
  await_node(self, envelope.deadline or zmq.now_ms() + CALL_TIMEOUT_MS)
  return open(self, requests, envelope)
end

-- Start a call, which ends with `on_done(error, result)`.
-- `request` has `to`, and optionally `body`, `channel`, `timeout_ms` and, for a streamed reply, `on_item(item)`.
function Client:begin(request, on_done)
  return start(self, "calls", {
    kind = "CALL", channel = request.channel or "data", to = request.to, body = request.body,
    deadline = zmq.now_ms() + (request.timeout_ms or CALL_TIMEOUT_MS), on_item = request.on_item, on_done = on_done,
  })
end

-- Make a call with the `request` of `begin`. Return its result, or raise its error.
function Client:call(request)
  local problem, result
  local call = self:begin(request, function(...) problem, result = ... end)
  while not call.over do self:poll() end
  if problem then error(problem) end
  return result
end

function Client:cancel(call, problem)
  if not self.calls[call.id] then return end
  if call.sent then send(self, { kind = "CANCEL", channel = call.channel, id = call.id }) end
  finish(self, call, problem or failure("cancelled", "the caller cancelled " .. call.to))
end

local function post(self, envelope)
  local deadline = zmq.now_ms() + CALL_TIMEOUT_MS
  while true do
    await_node(self, deadline)
    local link = link_of(self, envelope.channel)
    if #link.waiting >= QUEUE_MAX then error(failure("overloaded", QUEUE_MAX .. " messages wait for credit")) end
    if self.depth > 0 or (link.identity and link:has_credit()) then
      link:send(envelope)
      link.posted = link.posted + 1
      return
    end
    if zmq.now_ms() >= deadline then error(failure("overloaded", "the node gave no credit in time")) end
    self:poll()
  end
end

-- Both send at most once. They wait for credit, except inside a callback, and raise an error if they cannot send.
function Client:publish(subject, body) post(self, { kind = "EVENT", channel = "events", to = subject, body = body }) end
function Client:cast(to, body) post(self, { kind = "CAST", channel = "data", to = to, body = body }) end

-- Wait until the node has all earlier casts and events. Raise an error if a message since the last flush may be lost.
function Client:flush()
  for _, ping in ipairs(confirm(self)) do
    while not ping.over do self:poll() end
  end
  local loss = self.loss
  self.loss = nil
  if loss then error(loss) end
end

-- Call `handler(body, subject, missed)` for each event. `request` has the pattern `to`, and optionally `queue`.
-- `on_done(error, unconfirmed_members)` reports the node's answer, and a later error that ends the subscription.
function Client:subscribe(request, handler, on_done)
  return start(self, "subscriptions", {
    kind = "SUBSCRIBE", channel = "events", to = request.to, body = { queue = request.queue },
    handler = handler, on_done = on_done,
  })
end

-- Answer each call of `name` with `handler(body)`. `on_done(error)` reports the node's answer.
-- `fdn.task.NAME` runs tasks, and `fdn.durable.GROUP` handles durable events. Both take the optional table `options`.
function Client:serve(name, handler, on_done, options)
  return start(self, "subscriptions", {
    kind = "SUBSCRIBE", channel = "data", to = name, body = options, handler = handler, on_done = on_done,
  })
end

-- Flush, and say BYE. Raise an error if the node does not confirm the remaining casts and events.
function Client:close()
  if not self.context then return end
  self.loss = nil -- An earlier loss is on standard error already.
  local flushed, loss = pcall(self.flush, self)
  self.failed, self.dial_at = failure("cancelled", "the client is closed"), math.huge
  disconnect(self, self.failed, true)
  zmq.terminate(self.context)
  self.context = nil
  if not flushed then error(loss, 0) end
end

-- An object that closes the client when the script ends, or drops the client. No further handler runs.
local function finalizer(self)
  local proxy, pid = newproxy(true), zmq.pid()
  getmetatable(proxy).__gc = function()
    self.is_exiting, self.calls = true, {}
    if zmq.pid() == pid then pcall(self.close, self) end -- Standard error has a loss.
  end
  return proxy
end

-- Connect to the first of `options.endpoints` that answers, or raise an error. Further options are `cluster`, `name`,
-- `on_connected(identity)`, `on_lost(error)` and `keys`: `public`, `secret` and the list `nodes`, of 32 octets each.
function M.connect(options)
  local targets = {}
  for _, endpoint in ipairs(options.endpoints) do
    for _, key in ipairs(options.keys and options.keys.nodes or { false }) do
      targets[#targets + 1] = { endpoint = endpoint, key = key }
    end
  end
  assert(targets[1], "pass at least one endpoint and, with keys, at least one node key")
  local self = setmetatable({
    options = options, context = zmq.context(), id = (options.name or "lua") .. "-" .. random_hex(8),
    targets = targets, target = 1, failures = 0, dial_at = 0, epoch = 0, last_id = tonumber(random_hex(3), 16),
    links = {}, calls = {}, subscriptions = {},
    depth = 0, -- above 0 inside a callback
  }, Client)
  local connected, problem = pcall(await_node, self, math.huge)
  if connected then
    self.finalizer = finalizer(self)
    return self
  end
  if self.failed then self:close() end
  error(problem)
end

return M
