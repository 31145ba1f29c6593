-- A script for wrk that sends each request of a file at most once. See load.py.
--
-- Arguments: the file, the number of connections, and the seconds after which no request is sent.
-- In the file, each request follows a line with its length. The script prints "finished" once
-- every request that it sent has been answered, and a line of JSON when wrk ends.

local ffi = require("ffi")
ffi.cdef([[
  struct timespec { long seconds; long nanoseconds; };
  int clock_gettime(int clock, struct timespec *result);
]])
local CLOCK_MONOTONIC = 1
local clock = ffi.new("struct timespec")

local function now()
  ffi.C.clock_gettime(CLOCK_MONOTONIC, clock)
  return tonumber(clock.seconds) + tonumber(clock.nanoseconds) / 1e9
end

local requests = {}
local is_verified = false
local worker, busy_connections, seconds, began

-- These two are global, so that done() can read them from the thread.
sent = 0
elapsed = 0

function setup(thread)
  worker = thread
end

function init(arguments)
  local file = assert(io.open(arguments[1], "rb"))
  for length in file:lines() do
    requests[#requests + 1] = file:read(tonumber(length))
  end
  file:close()
  busy_connections = tonumber(arguments[2])
  seconds = tonumber(arguments[3])
end

function request()
  if not is_verified then -- wrk only checks the syntax of the first result, and does not send it
    is_verified = true
    return requests[1]
  end
  local time = now()
  began = began or time
  if sent < #requests and time - began < seconds then
    sent = sent + 1
    return requests[sent]
  end
  busy_connections = busy_connections - 1
  if busy_connections == 0 then
    elapsed = time - began
    wrk.thread:stop()
    print("finished")
    io.flush()
  end
  return "" -- leaves the connection idle
end

function done(summary, latency)
  local percentiles = {}
  for percent = 1, 99 do
    percentiles[percent] = latency:percentile(percent) / 1e6
  end
  print(string.format(
    '{"sent": %d, "successes": %d, "seconds": %f, "percentiles": [%s]}',
    worker:get("sent"),
    summary.requests - summary.errors.status,
    worker:get("elapsed"),
    table.concat(percentiles, ", ")
  ))
end
