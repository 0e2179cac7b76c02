-- MessagePack for LuaJIT on little-endian machines.
-- A string is a str and a plain table is a map. Use `null`, `array`, `bin` and `ext` for the other types.
-- A whole number is written as an integer. Integers beyond 2^53 are 64-bit cdata.
local ffi = require("ffi")
local char = string.char
local DEPTH_MAX = 128
local Array, Bin, Ext, Null = {}, {}, {}, {}
local KINDS = { [Array] = "array", [Bin] = "bin", [Ext] = "ext", [Null] = "nil" }
local M = { null = setmetatable({}, Null) }

function M.array(items) return setmetatable(items, Array) end
function M.bin(data) return setmetatable({ data = data }, Bin) end
function M.ext(code, data) return setmetatable({ code = code, data = data }, Ext) end
function M.kind(value) return type(value) == "table" and (KINDS[getmetatable(value)] or "map") or type(value) end

local function big_endian(ctype, number)
  return ffi.string(ffi.new(ctype .. "[1]", number), ffi.sizeof(ctype)):reverse()
end

-- `tag16` is the tag of the 16-bit form. The 32-bit form has the next tag.
local function header(length, tag16, fixed_tag, fixed_count)
  if fixed_tag and length < fixed_count then return char(fixed_tag + length) end
  if length < 65536 then return char(tag16) .. big_endian("uint16_t", length) end
  return char(tag16 + 1) .. big_endian("uint32_t", length)
end

function M.encode(value)
  local kind, parts = M.kind(value), {}
  if kind == "nil" then return "\xc0" end
  if kind == "boolean" then return value and "\xc3" or "\xc2" end
  if kind == "string" then return header(#value, 0xda, 0xa0, 32) .. value end
  if kind == "bin" then return header(#value.data, 0xc5) .. value.data end
  if kind == "ext" and #value.data == 2 then return char(0xd5, value.code) .. value.data end
  if kind == "ext" then return header(#value.data, 0xc8) .. char(value.code) .. value.data end
  if kind == "array" then
    for index, item in ipairs(value) do parts[index] = M.encode(item) end
    return header(#parts, 0xdc, 0x90, 16) .. table.concat(parts)
  end
  if kind == "map" then
    for key, item in pairs(value) do parts[#parts + 1] = M.encode(key) .. M.encode(item) end
    return header(#parts, 0xde, 0x80, 16) .. table.concat(parts)
  end
  if kind == "number" then
    if value % 1 ~= 0 or math.abs(value) > 2 ^ 53 then return "\xcb" .. big_endian("double", value) end
    if value >= -32 and value < 128 then return char(value % 256) end
  end
  return value < 0 and "\xd3" .. big_endian("int64_t", value) or "\xcf" .. big_endian("uint64_t", value)
end

-- The types of the tags 0xca to 0xd3.
local NUMBERS = {
  "float", "double", "uint8_t", "uint16_t", "uint32_t", "uint64_t", "int8_t", "int16_t", "int32_t", "int64_t",
}

-- Return the one value in `data`, or raise.
function M.decode(data)
  local at, read = 1, nil

  local function take(count)
    assert(at + count <= #data + 1, "truncated MessagePack")
    at = at + count
    return data:sub(at - count, at - 1)
  end

  local function number(ctype)
    local box, size = ffi.new(ctype .. "[1]"), ffi.sizeof(ctype)
    ffi.copy(box, take(size):reverse(), size)
    return math.abs(tonumber(box[0])) < 2 ^ 53 and tonumber(box[0]) or box[0]
  end

  local function length(form) return number(NUMBERS[3 + form]) end -- form 0, 1, 2: 8, 16, 32 bits
  local function ext(size) return M.ext(take(1):byte(), take(size)) end

  local function array(count, depth)
    local items = {}
    for index = 1, count do items[index] = read(depth + 1) end
    return M.array(items)
  end

  local function map(count, depth)
    local items = {}
    for _ = 1, count do
      local key = read(depth + 1)
      items[key] = read(depth + 1)
    end
    return items
  end

  function read(depth)
    assert(depth <= DEPTH_MAX, "MessagePack is nested too deeply")
    local tag = take(1):byte()
    if tag < 0x80 then return tag end
    if tag < 0x90 then return map(tag - 0x80, depth) end
    if tag < 0xa0 then return array(tag - 0x90, depth) end
    if tag < 0xc0 then return take(tag - 0xa0) end
    if tag == 0xc0 then return M.null end
    assert(tag ~= 0xc1, "reserved MessagePack tag")
    if tag < 0xc4 then return tag == 0xc3 end
    if tag < 0xc7 then return M.bin(take(length(tag - 0xc4))) end
    if tag < 0xca then return ext(length(tag - 0xc7)) end
    if tag < 0xd4 then return number(NUMBERS[tag - 0xc9]) end
    if tag < 0xd9 then return ext(2 ^ (tag - 0xd4)) end
    if tag < 0xdc then return take(length(tag - 0xd9)) end
    if tag < 0xde then return array(length(tag - 0xdb), depth) end
    if tag < 0xe0 then return map(length(tag - 0xdd), depth) end
    return tag - 256
  end

  local value = read(0)
  assert(at == #data + 1, "trailing octets after MessagePack")
  return value
end

return M
