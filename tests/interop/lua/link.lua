-- One connection on one channel: batches (section 4), attachments (4.10), the handshake (5) and credit (6).
local mp = require("msgpack")
local zmq = require("zmq")

local KINDS = {
  HELLO = 1, WELCOME = 2, REFUSED = 3, BYE = 4, CALL = 5, REPLY = 6, ERROR = 7, ITEM = 8, END = 9, CANCEL = 10,
  CAST = 11, SUBSCRIBE = 12, UNSUBSCRIBE = 13, EVENT = 14, CREDIT = 16, CORE = 18,
}
local NAMES = {}
for name, number in pairs(KINDS) do NAMES[number] = name end
local NEEDS_CREDIT = { CALL = true, CAST = true, EVENT = true }
local META_ATTACHMENTS, EXT_BUFFER, EXT_BODY = 6, 1, 3
local LARGE_BYTES, WELCOME_TIMEOUT_MS = 64 * 1024, 5000

local Link = {}
Link.__index = Link

local function place(extension) return extension.octets:byte(1) * 256 + extension.octets:byte(2) + 1 end

local function attach(value, parts)
  if mp.is_ext(value) and value.code == EXT_BUFFER then return mp.bin(assert(parts[place(value)])) end
  if mp.is_array(value) or mp.is_map(value) then
    for key, item in pairs(value) do value[key] = attach(item, parts) end
  end
  return value
end

local function read_envelope(fields, frames)
  assert(mp.is_array(fields))
  local to, id, meta, body = fields[2] or "", fields[3] or 0, fields[5] or mp.null, fields[6]
  assert(type(to) == "string" and id >= 0 and (meta == mp.null or mp.is_map(meta)))
  if body == nil then body = mp.null end
  if meta[META_ATTACHMENTS] then
    local parts = {}
    for index, frame in ipairs(meta[META_ATTACHMENTS]) do parts[index] = assert(frame >= 0 and frames[frame + 2]) end
    if mp.is_ext(body) and body.code == EXT_BODY then body = mp.decode(table.remove(parts, place(body))) end
    body = attach(body, parts)
  end
  local kind = assert(NAMES[fields[1]])
  assert(mp.is_map(body) or not (kind == "WELCOME" or kind == "REFUSED" or kind == "ERROR"))
  return { kind = kind, to = to, id = id, meta = meta, body = body }
end

function Link.open(dealer, hello)
  local self = setmetatable({
    dealer = dealer, channel = hello.channel, epoch = hello.epoch, welcome_by = zmq.now_ms() + WELCOME_TIMEOUT_MS,
    waiting = {}, messages_sent = 0, bytes_sent = 0, dropped = 0,
    posted = 0, confirmed = 0, -- totals of casts and events
    unread = {}, -- the rest of the last batch
    offered = {}, -- by id: the SUBSCRIBEs that the node has accepted, and has not ended
  }, Link)
  self:write({ kind = "HELLO", encoded = mp.encode(hello) })
  return self
end

function Link:write(envelope)
  local left_ms = envelope.deadline and math.ceil(envelope.deadline - zmq.now_ms())
  if envelope.over or (left_ms and left_ms <= 0) then return end
  local body, meta, attachment = envelope.encoded, nil, nil
  if self.channel ~= "coordination" and #body >= LARGE_BYTES and (NEEDS_CREDIT[envelope.kind] or envelope.kind == "REPLY") then
    body, meta, attachment = mp.encode(mp.ext(EXT_BODY, "\0\0")), mp.map({ [META_ATTACHMENTS] = { 0 } }), body
  end
  local batch = "\x01\x91\x96" .. mp.encode(KINDS[envelope.kind]) .. mp.encode(envelope.to or "")
    .. mp.encode(envelope.id or 0) .. mp.encode(left_ms or 0) .. mp.encode(meta) .. body
  self.dealer:send({ batch, attachment })
  envelope.sent = true
  if NEEDS_CREDIT[envelope.kind] then
    self.messages_sent, self.bytes_sent = self.messages_sent + 1, self.bytes_sent + #batch + #(attachment or "")
  end
end

function Link:has_credit()
  return not self.paused and self.messages_sent < self.messages_total and self.bytes_sent < self.bytes_total
end

-- Send an envelope, or keep it until WELCOME and credit allow that.
function Link:send(envelope)
  envelope.encoded = envelope.encoded or mp.encode(envelope.body)
  if self.identity and (not NEEDS_CREDIT[envelope.kind] or self:has_credit()) then return self:write(envelope) end
  self.waiting[#self.waiting + 1] = envelope
end

function Link:grant(messages, bytes)
  self.messages_total = math.max(self.messages_total or 0, tonumber(messages))
  self.bytes_total = math.max(self.bytes_total or 0, tonumber(bytes))
  self:pump()
end

function Link:pump()
  local waiting = self.waiting
  self.waiting = {}
  for _, envelope in ipairs(waiting) do self:send(envelope) end
end

-- Read an envelope, and apply it if it concerns the connection. Raise an error if it is malformed or unexpected.
function Link:accept(fields, frames)
  local envelope = read_envelope(fields, frames)
  local kind, body = envelope.kind, envelope.body
  assert((kind == "WELCOME" or kind == "REFUSED") == (self.identity == nil))
  if kind == "WELCOME" then
    local messages, bytes = unpack(body.credit or { 0, 0 })
    assert(mp.is_map(body.identity) and messages >= 0 and bytes >= 0)
    self.identity, self.welcome_by = body.identity, math.huge
    if messages == 0 and bytes == 0 then messages, bytes = math.huge, math.huge end
    self:grant(messages, bytes)
  elseif kind == "CREDIT" and envelope.to == "" and body[1] == self.epoch then
    self:grant(body[2], body[3])
  end
  return envelope
end

-- The readable envelopes of the next message, or nil if no message waits. `dropped` counts the unreadable input.
function Link:receive()
  local frames = self.dealer:receive()
  if not frames then return nil end
  local envelopes, decoded, batch = {}, pcall(mp.decode, frames[1]:sub(2))
  if frames[1]:byte() ~= 1 or not decoded or not mp.is_array(batch) then
    self.dropped = self.dropped + 1
    return envelopes
  end
  for _, fields in ipairs(batch) do
    local readable, envelope = pcall(self.accept, self, fields, frames)
    if readable then envelopes[#envelopes + 1] = envelope else self.dropped = self.dropped + 1 end
  end
  return envelopes
end

return Link
