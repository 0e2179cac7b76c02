-- An fdn client for LuaJIT, written from docs/spec/0001-wire.md. Section numbers refer to that document.
-- Callbacks run inside `poll`, which every request calls. Only a program that serves or subscribes needs a polling loop.
-- An error is a table with `code` and `message` (section 4.3).
local Link = require("link")
local mp = require("msgpack")
local zmq = require("zmq")

local CALL_TIMEOUT_MS, PAUSE_MIN_MS, PAUSE_MAX_MS, LINGER_MS = 30000, 50, 2000, 1000
local TURN_MS = 20 -- of one connection, so that a backlog does not hide the notice of a drain
local META_ORIGIN, META_MISSED, META_STAMP = 7, 17, 31
local STAMPS_MAX = 65536
local RESUBSCRIBE_MS = 1000
local QUEUE_MAX = 65536 -- casts or events of handlers that wait for credit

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
    channel = channel, epoch = self.epoch, features = { "attachments", "handover" },
  })
  self.links[channel].paused = not first and self.forwarding > 0
  return self.links[channel]
end

-- Coordination is last, because its end hides the other channels' last answers, and fails a worker's open runs.
local function links_in(...)
  local found = {}
  for _, group in ipairs({ ... }) do
    for _, channel in ipairs({ "data", "events", "gossip", "coordination" }) do found[#found + 1] = group[channel] end
  end
  return found
end

local function finish(self, call, problem, result)
  self.calls[call.id], call.over = nil, true
  notify(call.on_done, problem, result)
end

local function open(self, requests, envelope)
  self.last_id = self.last_id + 1
  envelope.id = self.last_id
  envelope.link = envelope.link or link_of(self, envelope.channel)
  envelope.link:send(envelope)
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

local function ping(self, link, body, on_done)
  local deadline = zmq.now_ms() + CALL_TIMEOUT_MS
  return open(self, "calls", { kind = "CALL", link = link, to = "fdn.node.ping", body = body, deadline = deadline, on_done = on_done })
end

-- Ping each connection that has unconfirmed casts or events, and return these calls (section 9.4).
local function confirm(self)
  local pings = {}
  for _, link in ipairs(links_in(self.former, self.links)) do
    local posted = link.posted
    local function on_done(problem)
      if problem then report_unconfirmed(self, link, problem) else link.confirmed = math.max(link.confirmed, posted) end
    end
    if link.confirmed < posted then pings[#pings + 1] = ping(self, link, nil, on_done) end
  end
  return pings
end

-- `group` is "links" for the present node, and "former" for the draining node that the client is leaving.
local function disconnect(self, group, problem, goodbye)
  for _, link in ipairs(links_in(self[group])) do
    link.closed = true
    if goodbye then link:send({ kind = "BYE", body = { reason = problem.message } }) end
    link.dealer:close(goodbye and link.identity and LINGER_MS or 0)
    report_unconfirmed(self, link, problem)
  end
  self[group] = {}
  if group == "links" then self.node, self.notice = nil, nil else self.way_back = nil end
  local broken = {}
  for id, call in pairs(self.calls) do
    if call.link.closed then broken[id], self.calls[id] = call, nil end
  end
  for _, call in pairs(broken) do finish(self, call, problem) end
end

-- Leave the node, and schedule the next attempt unless the problem is final (section 9.3).
local function move_on(self, problem, final)
  local was_ready = self.node
  disconnect(self, "links", problem)
  self.target, self.failures, self.dial_at = self.target % #self.targets + 1, self.failures + 1, 0
  if self.failures % #self.targets == 0 then
    local pause_ms = math.min(PAUSE_MAX_MS, PAUSE_MIN_MS * 2 ^ (self.failures / #self.targets - 1))
    self.dial_at = zmq.now_ms() + pause_ms * (1 - tonumber(random_hex(1), 16) / 512)
    final = final or not self.was_connected
  end
  if final and not self.way_back then self.failed, self.dial_at = problem, math.huge end
  if was_ready or (self.failed and self.was_connected) then notify(self.options.on_lost, problem) end
end

local function is_former(self, link) return self.former[link.channel] == link end

local function lose(self, link, problem, final)
  if is_former(self, link) then disconnect(self, "former", problem) else move_on(self, problem, final) end
end

-- Leaving a draining node: section 6.4 -------------------------------------------------------------------------------

local function former_sends(self)
  for _, link in pairs(self.former) do
    if next(link.offered) then return true end
  end
end

local function former_of(self, subscription)
  local link = self.former[subscription.channel]
  return link and link.offered[subscription.id] and link
end

local function is_consumer(subscription) return subscription.to:find("^fdn%.durable%.") end

local function drain(self, subscription)
  local link = former_of(self, subscription)
  if link then link:send({ kind = "UNSUBSCRIBE", to = "drain", id = subscription.id }) end
end

-- New messages wait until the former node has passed on the earlier ones.
local function await_forwarding(self, link)
  self.forwarding = self.forwarding + 1
  ping(self, link, "waiting", function(problem, receivers)
    if problem then report_unconfirmed(self, link, problem) elseif next(receivers) then await_forwarding(self, link) end
    link.confirmed, self.forwarding = link.posted, self.forwarding - 1
    for _, each in pairs(self.forwarding == 0 and self.links or {}) do
      each.paused = false
      each:pump()
    end
  end)
end

local function begin_leaving(self)
  self.way_back = nil
  for _, subscription in pairs(self.subscriptions) do
    if is_consumer(subscription) then drain(self, subscription) end -- Two members of its group would mix up the order.
  end
  for _, link in pairs(self.former) do
    if link.posted > 0 or next(link.offered) then await_forwarding(self, link) end
  end
end

-- Dial another node. If none answers, the client takes the way back, unless its node is about to stop.
local function move(self)
  local is_stopping, endpoint = self.notice.stopping == true, self.targets[self.target].endpoint
  self.way_back = { node = self.node, target = self.target }
  self.former, self.links, self.node, self.notice, self.dial_at = self.links, {}, nil, nil, 0
  repeat
    self.target = self.target % #self.targets + 1
  until self.targets[self.target].endpoint ~= endpoint or self.target == self.way_back.target
  if is_stopping then begin_leaving(self) end
end

local function hand_over(self)
  if not next(self.former) then
    for _, subscription in pairs(self.subscriptions) do
      if subscription.repeating or not subscription.confirmed then return end
    end
    return self.notice and move(self)
  end
  if self.way_back or former_sends(self) then return end
  for _, call in pairs(self.calls) do
    if is_former(self, call.link) then return end
  end
  disconnect(self, "former", failure("unreachable", "the node is draining"), true)
end

local function dial(self)
  local back = self.way_back
  self.dial_at = math.huge
  if back and self.targets[self.target].endpoint == self.targets[back.target].endpoint then
    self.links, self.former, self.node, self.target, self.way_back = self.former, {}, back.node, back.target, nil
    self.failures = 0
  end
  link_of(self, "coordination")
end

local function is_second_copy(self, event)
  if not event.meta[META_STAMP] then return false end
  local stamp = ("%.0f %s %.0f"):format(event.id, event.meta[META_ORIGIN], event.meta[META_STAMP])
  if self.stamps[stamp] or self.older_stamps[stamp] then return true end
  self.stamps[stamp], self.stamp_count = true, self.stamp_count + 1
  if self.stamp_count % STAMPS_MAX == 0 then self.stamps, self.older_stamps = {}, self.stamps end
  return false
end

-- Incoming envelopes, by kind ----------------------------------------------------------------------------------------

local on, deliver = {}, {}

local function subscribe_again(self, subscription)
  local has_moved = former_of(self, subscription)
  if has_moved and is_consumer(subscription) then
    subscription.due_at = zmq.now_ms() + PAUSE_MIN_MS
    return
  end
  subscription.due_at = nil
  subscription.repeating = subscription.confirmed
  local body = has_moved and subscription.channel == "events" and { queue = subscription.body.queue, moved = true }
  link_of(self, subscription.channel):send({
    kind = "SUBSCRIBE", to = subscription.to, id = subscription.id, body = body or subscription.body,
  })
end

function on.WELCOME(self, _, link)
  if link.channel ~= "coordination" then return end
  self.node, self.failures, self.was_connected = link.identity, 0, true
  self.last_report = nil
  if self.way_back then begin_leaving(self) end
  for _, subscription in pairs(self.subscriptions) do subscribe_again(self, subscription) end
  notify(self.options.on_connected, self.node)
end

function on.REFUSED(self, envelope, link)
  lose(self, link, failure(envelope.body.code, envelope.body.reason), envelope.body.retry ~= true)
end

function on.CORE(self, envelope, link)
  if envelope.to ~= "fdn.draining" then return end
  if not is_former(self, link) then self.notice = envelope.body elseif self.way_back and envelope.body.stopping then begin_leaving(self) end
end

function on.REPLY(self, envelope, link)
  local call, subscription = self.calls[envelope.id], self.subscriptions[envelope.id]
  if subscription then
    subscription.repeating, link.offered[envelope.id] = false, true
    drain(self, subscription)
  end
  if call then
    notify(call.on_item, envelope.body)
    if not call.over then finish(self, call, nil, envelope.body) end
  elseif subscription and not subscription.confirmed then
    subscription.confirmed = true
    notify(subscription.on_done, nil, envelope.body)
  end
end

function on.ERROR(self, envelope, link)
  link.offered[envelope.id] = nil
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

function on.END(self, envelope, link)
  if link.offered[envelope.id] then ping(self, link) end -- BYE must not overtake the last replies.
  link.offered[envelope.id] = nil
  local call = envelope.to == "" and self.calls[envelope.id]
  if call then finish(self, call, mp.is_map(envelope.body) and setmetatable(envelope.body, Error) or nil, mp.null) end
end

function deliver.EVENT(self, envelope)
  local subscription = self.subscriptions[envelope.id]
  if not subscription or is_second_copy(self, envelope) then return end
  subscription.handler(envelope.body, envelope.to, envelope.meta[META_MISSED] or 0)
end

function deliver.CALL(self, envelope, link)
  if envelope.kind == "CALL" and link.closed then return end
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
  if envelope.kind == "CALL" and not link.closed then link:send(answer) end
end
deliver.CAST = deliver.CALL

-- The next node's messages wait until the former node has sent its last one.
function on.EVENT(self, envelope, link)
  if self.is_exiting then return end
  if is_former(self, link) or not (former_sends(self) or self.held[1]) then return deliver[envelope.kind](self, envelope, link) end
  self.held[#self.held + 1] = { envelope, link }
end
on.CALL, on.CAST = on.EVENT, on.EVENT

local function release_held(self)
  while not self.is_exiting and #self.held > (former_sends(self) and QUEUE_MAX or 0) do
    local envelope, link = unpack(table.remove(self.held, 1))
    deliver[envelope.kind](self, envelope, link)
  end
end

local read

-- Read what the node has sent on its other connections, and then leave it.
local function on_end(self, link, problem)
  link.ending = true
  for _, other in ipairs(links_in(is_former(self, link) and self.former or self.links)) do
    if not other.ending then read(self, other, math.huge) end
  end
  if not link.closed then lose(self, link, problem) end
end

function on.BYE(self, _, link) on_end(self, link, failure("unreachable", "the node said BYE")) end

function read(self, link, ends_at)
  local ended = not link.closed and link.dealer:ended() -- Check first, so that the last messages are read.
  while not link.closed and (not link.unread[1] or zmq.now_ms() < ends_at) do
    if link.unread[1] then
      local envelope = table.remove(link.unread, 1)
      notify(on[envelope.kind], self, envelope, link)
    else
      local envelopes = link:receive()
      if not envelopes then
        if ended == "denied" then return lose(self, link, failure(ended, "the client's key is not authorised"), true) end
        if not ended and zmq.now_ms() < link.welcome_by then return end
        return on_end(self, link, failure("unreachable", "no connection to " .. self.targets[self.target].endpoint))
      end
      link.unread = envelopes
    end
  end
end

local function poll_once(self, timeout_ms, fd)
  local dealers, wake_at = {}, math.min(self.dial_at, zmq.now_ms() + (timeout_ms or 1000))
  for _, link in ipairs(links_in(self.former, self.links)) do
    dealers[#dealers + 1], wake_at = link.dealer, math.min(wake_at, (link.dealer.failure or link.unread[1]) and 0 or link.welcome_by)
  end
  for _, call in pairs(self.calls) do wake_at = math.min(wake_at, call.deadline) end
  for _, each in pairs(self.node and self.subscriptions or {}) do wake_at = math.min(wake_at, each.due_at or wake_at) end
  local readable = zmq.wait(dealers, wake_at - zmq.now_ms(), fd)
  for _, link in ipairs(links_in(self.former, self.links)) do read(self, link, zmq.now_ms() + TURN_MS) end
  local now, expired = zmq.now_ms(), {}
  for _, call in pairs(self.calls) do
    if call.deadline <= now and not call.link.unread[1] then expired[#expired + 1] = call end
  end
  for _, call in ipairs(expired) do self:cancel(call, failure("deadline_exceeded", call.to .. " did not answer in time")) end
  if self.depth == 1 then hand_over(self) end
  release_held(self)
  for _, subscription in pairs(self.node and self.subscriptions or {}) do
    if (subscription.due_at or math.huge) <= now then subscribe_again(self, subscription) end
  end
  if self.dial_at <= now then dial(self) end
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
  while not self.node do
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
  if call.sent then call.link:send({ kind = "CANCEL", id = call.id }) end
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
  disconnect(self, "former", self.failed, true)
  disconnect(self, "links", self.failed, true)
  zmq.terminate(self.context)
  self.context = nil
  if not flushed then error(loss, 0) end
end

-- An object that closes the client when the script ends, or drops the client. No further handler runs.
local function finalizer(self)
  local proxy, pid = newproxy(true), zmq.pid()
  getmetatable(proxy).__gc = function()
    self.is_exiting = true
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
    former = {}, held = {}, stamps = {}, older_stamps = {}, stamp_count = 0,
    forwarding = 0, -- the former connections whose casts or events are still on their way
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
