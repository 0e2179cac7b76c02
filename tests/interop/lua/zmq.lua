-- A monitored DEALER socket through LuaJIT's FFI, set up as section 9.2 of the wire specification describes.
local ffi = require("ffi")

ffi.cdef([[
typedef struct { int64_t opaque[8]; } zmq_msg_t;
typedef struct { void *socket; int fd; short events, revents; } zmq_pollitem_t;
void *zmq_ctx_new(void);
int zmq_ctx_term(void *);
void *zmq_socket(void *, int);
int zmq_close(void *);
int zmq_setsockopt(void *, int, const void *, size_t);
int zmq_connect(void *, const char *);
int zmq_socket_monitor(void *, const char *, int);
int zmq_send(void *, const void *, size_t, int);
int zmq_msg_init(zmq_msg_t *);
int zmq_msg_recv(zmq_msg_t *, void *, int);
void *zmq_msg_data(zmq_msg_t *);
int zmq_msg_more(zmq_msg_t *);
int zmq_msg_close(zmq_msg_t *);
int zmq_poll(zmq_pollitem_t *, int, long);
int clock_gettime(int, long *);
int getpid(void);
void *dlopen(const char *, int);
]])
-- LuaJIT unloads its libraries when a script ends, which crashes a thread of libzmq that still runs.
local RTLD_NOW, RTLD_NODELETE = 2, 0x1000
ffi.C.dlopen("libzmq.so.5", RTLD_NOW + RTLD_NODELETE)
local lib = ffi.load("libzmq.so.5")

local PAIR, DEALER, DONTWAIT, SNDMORE, POLLIN, CLOCK_MONOTONIC = 0, 5, 1, 2, 1, 1
local OPTIONS = {
  linger = 17, reconnect_ivl = 18, sndhwm = 23, rcvhwm = 24,
  curve_publickey = 48, curve_secretkey = 49, curve_serverkey = 50, heartbeat_ivl = 75, heartbeat_timeout = 77,
}
local CLOSED, DISCONNECTED, FAILED_NO_DETAIL, FAILED_PROTOCOL, FAILED_AUTH = 0x80, 0x200, 0x800, 0x2000, 0x4000

local M = { context = lib.zmq_ctx_new, terminate = lib.zmq_ctx_term, pid = ffi.C.getpid }
local Dealer, monitors = {}, 0
Dealer.__index = Dealer

local function configure(socket, options)
  for name, value in pairs(options) do
    local octets = type(value) == "string" and value or ffi.string(ffi.new("int[1]", value), 4)
    assert(lib.zmq_setsockopt(socket, OPTIONS[name], octets, #octets) == 0, "libzmq refuses the value of " .. name)
  end
end

local function receive(socket)
  local frames, message = {}, ffi.new("zmq_msg_t")
  lib.zmq_msg_init(message)
  repeat
    local size = lib.zmq_msg_recv(message, socket, DONTWAIT)
    if size >= 0 then frames[#frames + 1] = ffi.string(lib.zmq_msg_data(message), size) end
  until size < 0 or lib.zmq_msg_more(message) == 0
  lib.zmq_msg_close(message)
  return frames[1] and frames
end

function M.dial(context, endpoint, options)
  local self = { socket = lib.zmq_socket(context, DEALER), monitor = lib.zmq_socket(context, PAIR) }
  configure(self.socket, { linger = 0, reconnect_ivl = 2 ^ 31 - 1, sndhwm = 0 })
  configure(self.socket, options)
  monitors = monitors + 1
  local address = "inproc://monitor-" .. monitors
  lib.zmq_socket_monitor(self.socket, address, CLOSED + DISCONNECTED + FAILED_NO_DETAIL + FAILED_PROTOCOL + FAILED_AUTH)
  lib.zmq_connect(self.monitor, address)
  if lib.zmq_connect(self.socket, endpoint) ~= 0 then self.failure = "unreachable" end
  return setmetatable(self, Dealer)
end

function Dealer:send(frames)
  for index, frame in ipairs(frames) do
    if lib.zmq_send(self.socket, frame, #frame, DONTWAIT + (index < #frames and SNDMORE or 0)) < 0 then
      self.failure = self:ended() or "unreachable"
      return
    end
  end
end

-- The frames of the next message, or nil.
function Dealer:receive() return receive(self.socket) end

-- The error code with which the connection ended, or nil while it lasts.
function Dealer:ended()
  for frames in receive, self.monitor do
    local low, high = frames[1]:byte(1, 2)
    self.failure = low + 256 * high == FAILED_AUTH and "denied" or self.failure or "unreachable"
  end
  return self.failure
end

function Dealer:close(linger_ms)
  lib.zmq_socket_monitor(self.socket, nil, 0)
  lib.zmq_close(self.monitor)
  configure(self.socket, { linger = linger_ms })
  lib.zmq_close(self.socket)
end

-- Wait for input on the dealers or on the optional descriptor. Return whether the descriptor is readable.
function M.wait(dealers, timeout_ms, fd)
  local items = { { fd = fd or -1, events = POLLIN } }
  for _, dealer in ipairs(dealers) do
    items[#items + 1] = { socket = dealer.socket, events = POLLIN }
    items[#items + 1] = { socket = dealer.monitor, events = POLLIN }
  end
  local polled = ffi.new("zmq_pollitem_t[?]", #items, items)
  return lib.zmq_poll(polled, #items, math.max(0, math.ceil(timeout_ms))) > 0 and polled[0].revents ~= 0
end

function M.now_ms()
  local time = ffi.new("long[2]")
  ffi.C.clock_gettime(CLOCK_MONOTONIC, time)
  return tonumber(time[0]) * 1e3 + tonumber(time[1]) / 1e6
end

return M
