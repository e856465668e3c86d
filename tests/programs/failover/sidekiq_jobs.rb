# Sidekiq runs numbered jobs, until standard input ends.
#
# Arguments: `plain` and one port. Prints a line for each job that has run. At the end it reports
# the acknowledged jobs that never ran, and fails if there are any.

require "sidekiq"
require "sidekiq/cli"
require "sidekiq/launcher"

$stdout.sync = true
Redis.silence_deprecations = true
Sidekiq.logger = Sidekiq::Logger.new($stderr, level: :warn)
Sidekiq.options.merge!(queues: ["default"], concurrency: 10)
Sidekiq.redis = { url: "redis://127.0.0.1:#{ARGV[1]}", network_timeout: 60 }
DONE = Thread::Queue.new

class NumberedJob
  include Sidekiq::Worker

  def perform(number)
    DONE << number
    $stdout.write("progress\n")
  end
end

def retrying
  yield
rescue Redis::BaseError, SystemCallError => error
  warn error.inspect
  sleep 0.05
  retry
end

launcher = Sidekiq::Launcher.new(Sidekiq.options)
launcher.run
input = Thread.new { $stdin.read }
count = 0
until input.join(0.02)
  retrying { NumberedJob.perform_bulk((count...count + 5).zip) }
  count += 5
end
sleep 0.1 until retrying { Sidekiq.redis { |redis| redis.llen("queue:default") } }.zero?
# The workers finish what they have fetched, or put it back.
launcher.stop
waiting = Sidekiq.redis { |redis| redis.lrange("queue:default", 0, -1) }
kept = Array.new(DONE.size) { DONE.pop } + waiting.flat_map { |job| JSON.parse(job)["args"] }
lost = (0...count).to_a - kept
puts "lost #{lost.size} of #{count} jobs"
exit lost.empty?
