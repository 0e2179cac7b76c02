-- One connection: envelopes, attachments, handshake and credit. Sections 4 to 6 of docs/spec/0001-wire.md.
local mp, zmq = require("msgpack"), require("zmq")
local K = {
  HELLO = 1, WELCOME = 2, REFUSED = 3, BYE = 4, CALL = 5, REPLY = 6, ERROR = 7, ITEM = 8, END = 9, CANCEL = 10,
  CAST = 11, SUBSCRIBE = 12, EVENT = 14, CREDIT = 16,
}
local NEEDS_CREDIT = { [K.CALL] = true, [K.CAST] = true, [K.EVENT] = true }
local ATTACHMENTS, EXT_BUFFER, EXT_BODY = 6, 1, 3
local WELCOME_MS, LARGE_BYTES = 5000, 65536
local Link = { kinds = K }

local function place(ext) return ext.data:byte(1) * 256 + ext.data:byte(2) + 1 end

local function with_buffers(value, parts)
  local kind = mp.kind(value)
  if kind == "ext" and value.code == EXT_BUFFER then return mp.bin(assert(parts[place(value)])) end
  if kind == "array" or kind == "map" then
    for key, item in pairs(value) do value[key] = with_buffers(item, parts) end
  end
  return value
end

local function parse(fields, frames)
  local kind, to, id, _, meta, body = unpack(fields, 1, 6)
  if body == nil then body = mp.null end
  if meta and meta[ATTACHMENTS] then
    local parts = {}
    for index, frame in ipairs(meta[ATTACHMENTS]) do parts[index] = assert(frames[frame + 2]) end
    if mp.kind(body) == "ext" and body.code == EXT_BODY then body = mp.decode(table.remove(parts, place(body))) end
    body = with_buffers(body, parts)
  end
  return { kind = kind, to = to or "", id = id or 0, body = body }
end

-- Say HELLO on `socket`, and return the link after WELCOME. Otherwise close the socket and raise.
function Link.open(socket, hello)
  local self = { socket = socket, epoch = hello.epoch, inbox = {}, waiting = {}, sent = { 0, 0 } }
  setmetatable(self, { __index = Link }):send({ kind = K.HELLO, body = hello })
  zmq.wait({ socket }, WELCOME_MS)
  local answer = self:receive() or {}
  if answer.kind ~= K.WELCOME then
    local code = socket:ended() or "unreachable"
    socket:close()
    if answer.kind ~= K.REFUSED then error({ code = code, message = "no WELCOME: " .. code, retry = code ~= "denied" }) end
    error({ code = answer.body.code, message = answer.body.reason, retry = answer.body.retry })
  end
  self.identity, self.granted = answer.body.identity, answer.body.credit or { 0, 0 }
  if self.granted[1] + self.granted[2] == 0 then self.granted = { math.huge, math.huge } end
  for _, feature in ipairs(answer.body.features or {}) do
    if feature == "attachments" then self.attaches = hello.channel ~= "coordination" end
  end
  return self
end

-- Return the next envelope, or nil. Unreadable batches and envelopes are dropped.
function Link:receive()
  while #self.inbox == 0 do
    local frames = self.socket:receive()
    if not frames then return nil end
    local _, batch = pcall(mp.decode, frames[1]:sub(2))
    for _, fields in ipairs(frames[1]:byte() == 1 and mp.kind(batch) == "array" and batch or {}) do
      local readable, envelope = pcall(parse, fields, frames)
      if readable then table.insert(self.inbox, envelope) end
    end
  end
  return table.remove(self.inbox, 1)
end

function Link:send(envelope)
  if not NEEDS_CREDIT[envelope.kind] then return self:transmit(envelope) end
  table.insert(self.waiting, envelope)
  self:flush()
end

function Link:grant(epoch, messages, bytes)
  if epoch ~= self.epoch then return end
  self.granted = { math.max(self.granted[1], messages), math.max(self.granted[2], bytes) }
  self:flush()
end

function Link:flush()
  while self.waiting[1] and self.sent[1] < self.granted[1] and self.sent[2] < self.granted[2] do
    local bytes = self:transmit(table.remove(self.waiting, 1))
    if bytes then self.sent = { self.sent[1] + 1, self.sent[2] + bytes } end
  end
end

-- Return the number of octets sent, or nil if the envelope has expired.
function Link:transmit(envelope)
  local left_ms = envelope.deadline and math.ceil(envelope.deadline - zmq.now_ms())
  if left_ms and left_ms <= 0 then return nil end
  local pack = mp.encode
  local meta, body, attachment = nil, pack(envelope.body), nil
  if self.attaches and #body >= LARGE_BYTES and envelope.kind ~= K.ERROR then
    meta, body, attachment = { [ATTACHMENTS] = mp.array({ 0 }) }, pack(mp.ext(EXT_BODY, "\0\0")), body
  end
  local batch = table.concat({
    "\x01\x91\x96", pack(envelope.kind), pack(envelope.to or ""), pack(envelope.id or 0), pack(left_ms or 0), pack(meta), body,
  })
  self.socket:send({ batch, attachment })
  return #batch + #(attachment or "")
end

return Link
