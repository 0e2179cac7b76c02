-- A program that never polls. ../README.md describes its commands.
package.path = arg[0]:gsub("[^/]*$", "../lua/?.lua;", 1) .. package.path
local client = require("fdn").connect({ endpoints = { ... }, cluster = "test" })

local function run(verb, to, count)
  for number = 0, count - 1 do
    if verb == "call" then
      client:call({ to = to, body = number, timeout_ms = 5000 })
    elseif verb == "flush" then
      client:flush()
    else
      client[verb](client, to, number)
    end
  end
end

for line in io.lines() do
  if line:match("^exit") then return end
  local ok, problem = pcall(run, line:match("(%S+) (%S+) (%d+)"))
  assert(ok or problem.code, problem)
  print(ok and "ok" or "failed")
  io.flush()
end
client:close()
