# redis-rb appends numbers to a list, until standard input ends.
#
# Arguments: `sentinel` and the ports of Sentinels, or `plain` and one port. Prints a line for each
# acknowledged number. At the end it reports what was lost, and fails if anything was.

require "redis"

$stdout.sync = true
mode, *ports = ARGV
nodes = ports.map { |port| { host: "127.0.0.1", port: port.to_i } }
address = mode == "sentinel" ? { url: "redis://main", sentinels: nodes } : nodes.first
redis = Redis.new(db: 4, timeout: 2, **address)

def retrying
  yield
rescue Redis::BaseError, SystemCallError => error
  warn error.inspect
  sleep 0.05
  retry
end

input = Thread.new { $stdin.read }
count = 0
until input.join(0.03)
  retrying { redis.rpush("ledger:ruby", count) }
  count += 1
  puts "progress"
end
lost = (0...count).map(&:to_s) - retrying { redis.lrange("ledger:ruby", 0, -1) }
puts "lost #{lost.size} of #{count} entries"
exit lost.empty?
