# A program that never polls. ../README.md describes its commands.
require_relative "../ruby/fdn"

$stdout.sync = true
client = Fdn::Client.new(ARGV, cluster: "test")
$stdin.each_line do |line|
  verb, to, count = line.split
  exit if verb == "exit"
  count.to_i.times { |number| verb == "flush" ? client.flush : client.public_send(verb, to, number) }
  puts "ok"
rescue Fdn::Failure
  puts "failed"
end
client.close
