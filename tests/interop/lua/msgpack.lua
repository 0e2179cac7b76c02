-- MessagePack for LuaJIT on little-endian machines.
-- nil is `null`, binary data is `bin(octets)`, and integers beyond 2^53 are 64-bit cdata.
-- A plain table is an array if it has an element 1, and otherwise a map. `array` and `map` override that.
local ffi = require("ffi")

local DEPTH_MAX = 128
local Array, Map, Bin, Ext = {}, {}, {}, {}
local M = { null = setmetatable({}, { __tostring = function() return "null" end }) }

function M.array(items) return setmetatable(items, Array) end
function M.map(entries) return setmetatable(entries, Map) end
function M.bin(octets) return setmetatable({ octets = octets }, Bin) end
function M.ext(code, octets) return setmetatable({ code = code, octets = octets }, Ext) end
function M.is_array(value) return getmetatable(value) == Array end
function M.is_map(value) return getmetatable(value) == Map end
function M.is_ext(value) return getmetatable(value) == Ext end

local cell = ffi.new([[union {
  uint8_t u1; uint16_t u2; uint32_t u4; uint64_t u8; int8_t i1; int16_t i2; int32_t i4; int64_t i8; float f4; double f8;
}]])

local function tagged(tag, sort, size, number)
  cell[sort .. size] = number
  return string.char(tag) .. ffi.string(cell, size):reverse()
end

-- The header of a length. `tag16` is the tag of the 16-bit form, which the 32-bit form follows.
local function header(length, tag16, fix_tag, fix_limit)
  if fix_tag and length < fix_limit then return string.char(fix_tag + length) end
  return length < 2 ^ 16 and tagged(tag16, "u", 2, length) or tagged(tag16 + 1, "u", 4, length)
end

local function encode(value, depth)
  assert(depth <= DEPTH_MAX, "the value is nested too deeply")
  local sort, class = type(value), getmetatable(value)
  if sort == "nil" or rawequal(value, M.null) then return "\xc0" end
  if sort == "boolean" then return value and "\xc3" or "\xc2" end
  if sort == "string" then return header(#value, 0xda, 0xa0, 32) .. value end
  if sort == "number" and (value % 1 ~= 0 or math.abs(value) > 2 ^ 53) then return tagged(0xcb, "f", 8, value) end
  if sort == "number" and value >= -32 and value < 128 then return string.char(value % 256) end
  if sort == "number" or sort == "cdata" then
    return value < 0 and tagged(0xd3, "i", 8, value) or tagged(0xcf, "u", 8, value)
  end
  if class == Bin then return header(#value.octets, 0xc5) .. value.octets end
  if class == Ext then
    return (#value.octets == 2 and "\xd5" or header(#value.octets, 0xc8)) .. string.char(value.code) .. value.octets
  end
  assert(sort == "table", sort .. " has no form in MessagePack")
  local parts = {}
  if class == Array or (class ~= Map and value[1] ~= nil) then
    for index, item in ipairs(value) do parts[index] = encode(item, depth + 1) end
    for key in pairs(value) do assert(parts[key], "a table with an element 1 has other keys: wrap it in `map`") end
    return header(#parts, 0xdc, 0x90, 16) .. table.concat(parts)
  end
  for key, item in pairs(value) do parts[#parts + 1] = encode(key, depth + 1) .. encode(item, depth + 1) end
  return header(#parts, 0xde, 0x80, 16) .. table.concat(parts)
end

function M.encode(value) return encode(value, 0) end

-- Decode exactly one value, or raise an error.
function M.decode(octets)
  local at, read = 1, nil
  local function take(size)
    assert(at + size - 1 <= #octets, "the value is truncated")
    at = at + size
    return octets:sub(at - size, at - 1)
  end
  local function number(sort, size)
    ffi.copy(cell, take(size):reverse(), size)
    local exact = cell[sort .. size]
    return math.abs(tonumber(exact)) < 2 ^ 53 and tonumber(exact) or exact
  end
  local function collection(class, length, depth)
    local result = {}
    for index = 1, length do
      local key = class == Array and index or read(depth + 1)
      result[key] = read(depth + 1)
    end
    return setmetatable(result, class)
  end
  local function extension(size) return M.ext(take(1):byte(), take(size)) end
  function read(depth)
    assert(depth <= DEPTH_MAX, "the value is nested too deeply")
    local tag = take(1):byte()
    assert(tag ~= 0xc1, "0xc1 is not a MessagePack tag")
    if tag < 0x80 then return tag
    elseif tag < 0x90 then return collection(Map, tag - 0x80, depth)
    elseif tag < 0xa0 then return collection(Array, tag - 0x90, depth)
    elseif tag < 0xc0 then return take(tag - 0xa0)
    elseif tag == 0xc0 then return M.null
    elseif tag < 0xc4 then return tag == 0xc3
    elseif tag < 0xc7 then return M.bin(take(number("u", 2 ^ (tag - 0xc4))))
    elseif tag < 0xca then return extension(number("u", 2 ^ (tag - 0xc7)))
    elseif tag < 0xcc then return number("f", 4 * 2 ^ (tag - 0xca))
    elseif tag < 0xd0 then return number("u", 2 ^ (tag - 0xcc))
    elseif tag < 0xd4 then return number("i", 2 ^ (tag - 0xd0))
    elseif tag < 0xd9 then return extension(2 ^ (tag - 0xd4))
    elseif tag < 0xdc then return take(number("u", 2 ^ (tag - 0xd9)))
    elseif tag < 0xde then return collection(Array, number("u", 2 * 2 ^ (tag - 0xdc)), depth)
    elseif tag < 0xe0 then return collection(Map, number("u", 2 * 2 ^ (tag - 0xde)), depth)
    end
    return tag - 256
  end
  local value = read(0)
  assert(at > #octets, "octets follow the value")
  return value
end

return M
