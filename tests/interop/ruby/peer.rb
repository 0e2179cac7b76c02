# Does what it is told on standard input, and says what happened: see ../README.md.
require_relative "fdn"

$stdout.sync = true
client = nil
calls = {} # command id to id of the call

SAMPLES = { "fraction" => 0.75, "decimal" => 1999r / 100, "huge" => 2**64, "negative" => -2**63 - 1, "object" => Time.now,
            "cycle" => [].tap { |list| list << list } }.freeze

def say(**line) = puts(MessagePack.encode(line).unpack1("H*"))

# What became of a command: what a call hears.
def answer(id)
  proc do |kind, body|
    case kind
    when Fdn::ITEM then say(re: id, item: body)
    when Fdn::ERROR then say(re: id, error: body)
    else say(re: id, ok: kind == Fdn::LAST ? "end" : body)
    end
  end
end

obey = lambda do |id, told|
  case told["do"]
  when "connect"
    client&.close
    client = nil
    keys = told["keys"]&.transform_keys(&:to_sym)
    keys &&= { **keys, nodes: keys[:nodes].scan(/.{32}/mn) }
    client = Fdn::Client.new(
      told["endpoints"], cluster: told["cluster"], name: told["name"] || "ruby", keys: keys,
      on_connected: ->(node) { say(connected: node.slice("node", "name")) }, on_lost: ->(why) { say(lost: why) }
    )
    say(re: id, ok: client.node.slice("node", "name"))
  when "call", "stream"
    options = { channel: told["channel"] || "data", timeout: (told["timeout_ms"] || 5000) / 1000.0 }
    calls[id] = client.begin(told["to"], told["body"], **options, &answer(id))
  when "subscribe"
    client.subscribe(told["to"], queue: told["queue"] || "", known: answer(id)) { |event| say(re: id, event: event[:body], to: event[:to]) }
  when "serve"
    client.serve(told["to"], known: answer(id), options: told.slice("pattern")) do |body|
      sleep 0.05 if told["as"] == "slow"
      told["as"] == "sample" ? SAMPLES.fetch(body) : body
    end
  else
    case told["do"]
    when "cancel" then client.cancel(calls[told["of"]])
    when "publish" then client.publish(told["to"], told["body"])
    when "bye" then client.close
    end
    say(re: id, ok: nil)
    exit if told["do"] == "bye"
  end
rescue Fdn::Failure => error
  say(re: id, error: error.body)
end

lines = "".b
loop do
  next if client && !client.poll($stdin.fileno)
  lines << $stdin.sysread(65_536)
  while (line = lines.slice!(/\A.*\n/n))
    told = MessagePack.decode([line.chomp].pack("H*"))
    obey.call(told["id"], told)
  end
rescue EOFError
  exit
end
