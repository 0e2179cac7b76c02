-- A DEALER for one connection attempt, and a clock. LuaJIT on Linux; section 9.2 of docs/spec/0001-wire.md.
local ffi = require("ffi")
ffi.cdef([[
  typedef struct { void *socket; int fd; short events, revents; } zmq_pollitem_t;
  void *zmq_ctx_new(void);
  int zmq_ctx_term(void *);
  void *zmq_socket(void *, int);
  int zmq_setsockopt(void *, int, const void *, size_t);
  int zmq_socket_monitor(void *, const char *, int);
  int zmq_connect(void *, const char *);
  int zmq_close(void *);
  int zmq_send(void *, const void *, size_t, int);
  int zmq_msg_init(void *);
  int zmq_msg_recv(void *, void *, int);
  void *zmq_msg_data(void *);
  int zmq_msg_more(void *);
  int zmq_poll(zmq_pollitem_t *, int, long);
  int clock_gettime(int, long *);
]])
local C = ffi.load("libzmq.so.5", true) -- global, so that LuaJIT never unloads it under its I/O thread
local PAIR, DEALER, DONTWAIT, SNDMORE, POLLIN, MONOTONIC = 0, 5, 1, 2, 1, 1
local CLOSED, DISCONNECTED, FAILED, FAILED_PROTOCOL, FAILED_AUTH = 0x80, 0x200, 0x800, 0x2000, 0x4000
local OPTIONS = {
  linger = 17, reconnect_ivl = 18, sndhwm = 23, rcvhwm = 24, heartbeat_ivl = 75, heartbeat_timeout = 77,
  curve_publickey = 48, curve_secretkey = 49, curve_serverkey = 50,
}
local M, Socket = { context = C.zmq_ctx_new, terminate = C.zmq_ctx_term }, {}
local message, monitors = ffi.new("int64_t[8]"), 0
C.zmq_msg_init(message)

local function receive(handle)
  local frames = {}
  repeat
    local size = C.zmq_msg_recv(message, handle, DONTWAIT)
    if size < 0 then return nil end
    frames[#frames + 1] = ffi.string(C.zmq_msg_data(message), size)
  until C.zmq_msg_more(message) == 0
  return frames
end

function M.now_ms()
  local time = ffi.new("long[2]")
  ffi.C.clock_gettime(MONOTONIC, time)
  return tonumber(time[0]) * 1000 + tonumber(time[1]) / 1e6
end

function M.dial(context, endpoint, options)
  local self = { dealer = C.zmq_socket(context, DEALER), monitor = C.zmq_socket(context, PAIR) }
  setmetatable(self, { __index = Socket })
  self:set({ linger = 0, sndhwm = 0, reconnect_ivl = 2 ^ 31 - 1 })
  self:set(options)
  monitors = monitors + 1
  local address = "inproc://monitor-" .. monitors
  C.zmq_socket_monitor(self.dealer, address, CLOSED + DISCONNECTED + FAILED + FAILED_PROTOCOL + FAILED_AUTH)
  C.zmq_connect(self.monitor, address)
  if C.zmq_connect(self.dealer, endpoint) == 0 then return self end
  self:close()
  error({ code = "config", message = endpoint .. " is not a ZeroMQ endpoint" })
end

-- Wait for input on the sockets or on `fd`. Return whether `fd` is readable.
function M.wait(sockets, timeout_ms, fd)
  local items = { fd and { fd = fd, events = POLLIN } }
  for _, socket in ipairs(sockets) do
    items[#items + 1] = { socket = socket.dealer, events = POLLIN }
    items[#items + 1] = { socket = socket.monitor, events = POLLIN }
  end
  local polled = ffi.new("zmq_pollitem_t[?]", #items, items)
  C.zmq_poll(polled, #items, math.max(0, math.ceil(timeout_ms)))
  return fd ~= nil and polled[0].revents ~= 0
end

function Socket:set(options)
  for name, value in pairs(options) do
    local octets = type(value) == "string" and value or ffi.string(ffi.new("int[1]", value), 4)
    assert(C.zmq_setsockopt(self.dealer, OPTIONS[name], octets, #octets) == 0, "libzmq refuses " .. name)
  end
end

function Socket:send(frames)
  for index, frame in ipairs(frames) do
    C.zmq_send(self.dealer, frame, #frame, DONTWAIT + (index < #frames and SNDMORE or 0))
  end
end

-- Return the frames of the next message, or nil.
function Socket:receive() return receive(self.dealer) end

-- Return an error code if the connection has ended.
function Socket:ended()
  local event = receive(self.monitor)
  return event and (event[1]:byte(2) * 256 == FAILED_AUTH and "denied" or "unreachable")
end

function Socket:close()
  C.zmq_socket_monitor(self.dealer, nil, 0)
  C.zmq_close(self.monitor)
  C.zmq_close(self.dealer)
end

return M
