# A client of fdn, written from docs/spec/0001-wire.md: libzmq, one thread, no windows for streams.
#
#   client = Fdn::Client.new(["tcp://127.0.0.1:7400"], cluster: "fdn")
#   puts client.call("math.add", { a: 2, b: 3 })
#   client.subscribe("orders.>") { |event| puts event[:to] }
#   loop { client.poll }
#
# Only a program that serves or subscribes needs that loop. Every request first reads the connections, and replaces a
# lost node. Handlers therefore run inside any request.
require "fiddle/import"
require "securerandom"
require_relative "msgpack"

module Fdn
  HELLO, WELCOME, REFUSED, BYE, CALL, REPLY, ERROR, ITEM, LAST, CANCEL, CAST, SUBSCRIBE, UNSUBSCRIBE, EVENT = *1..14
  CREDIT = 16
  CORE = 18
  META_ORIGIN = 7
  META_STAMP = 31

  # What went wrong, as the body of ERROR says it: `code`, `message`, `hint`, ...
  class Failure < StandardError
    attr_reader :body

    def initialize(body)
      super(body["message"])
      @body = body
    end

    def self.of(code, message) = new({ "code" => code, "message" => message })
  end

  # What is needed of libzmq.
  module Zmq
    extend Fiddle::Importer
    dlload "libzmq.so.5"
    extern "void *zmq_ctx_new()"
    extern "int zmq_ctx_term(void *)"
    extern "void *zmq_socket(void *, int)"
    extern "int zmq_setsockopt(void *, int, void *, size_t)"
    extern "int zmq_getsockopt(void *, int, void *, void *)"
    extern "int zmq_connect(void *, void *)"
    extern "int zmq_socket_monitor(void *, void *, int)"
    extern "int zmq_send(void *, void *, size_t, int)"
    extern "int zmq_recv(void *, void *, size_t, int)"
    extern "int zmq_poll(void *, int, long)"
    extern "int zmq_close(void *)"

    PAIR = 0
    DEALER = 5
    DONTWAIT = 1
    SNDMORE = 2
    RCVMORE = 13
    OPTIONS = { linger: 17, reconnect_ivl: 18, sndhwm: 23, rcvhwm: 24, curve_publickey: 48, curve_secretkey: 49, curve_serverkey: 50,
                heartbeat_ivl: 75, heartbeat_timeout: 77 }.freeze
    OVER = 0x0080 | 0x0200 | 0x0800 | 0x2000 | 0x4000 # events: closed, disconnected, the handshake failed
    FRAME_MAX = (16 << 20) + (128 << 10)
    ROOM = Fiddle::Pointer.malloc(FRAME_MAX, Fiddle::RUBY_FREE)

    module_function

    def option(socket, name, value)
      value = [value].pack("i") if value.is_a?(Integer)
      zmq_setsockopt(socket, OPTIONS.fetch(name), value, value.bytesize)
    end

    # The frames of one message; nil when there is none.
    def receive(socket)
      frames = []
      more = [1].pack("i")
      until more.unpack1("i").zero?
        size = zmq_recv(socket, ROOM, FRAME_MAX, DONTWAIT)
        return nil if size.negative?
        frames << ROOM[0, size]
        zmq_getsockopt(socket, RCVMORE, more, [4].pack("J"))
      end
      frames
    end

    # Wait until one of the sockets, or `fd`, can be read; returns whether `fd` can.
    def wait(sockets, seconds, fd = nil)
      items = sockets.map { |socket| [socket.to_i, 0, 1, 0].pack("Jiss") }
      items << [0, fd, 1, 0].pack("Jiss") if fd
      packed = items.join
      zmq_poll(packed, items.size, (seconds * 1000).to_i + 1)
      !fd.nil? && packed.byteslice(-2, 2).unpack1("s") != 0
    end
  end

  # One connection: a socket for one attempt, because what is queued for this life of the node must never reach the next.
  class Link
    PATIENCE_S = 5
    LARGE = 65_536
    BESIDE = "\x81\x06\x91\x00".b # meta: the first attachment is ours
    BODY = "\xd5\x03\x00\x00".b # and is the body
    NEEDS_CREDIT = [CALL, CAST, EVENT].freeze
    @monitors = 0
    class << self
      attr_accessor :monitors
    end

    attr_reader :socket, :watch, :epoch, :welcome, :waiting
    attr_reader :offered # the ids of the SUBSCRIBEs that the node has accepted, and has not ended
    attr_reader :unread # the rest of the last batch
    attr_accessor :ending
    attr_accessor :posted, :confirmed # totals of casts and events

    # `curve` holds three keys of 32 octets, or is empty.
    def initialize(context, endpoint, hello, curve)
      @socket, @watch = [Zmq::DEALER, Zmq::PAIR].map { |type| Zmq.zmq_socket(context, type) }
      @epoch = hello[:epoch]
      @sent = [0, 0]
      @granted = [0, 0]
      @waiting = []
      @offered = []
      @unread = []
      @posted = @confirmed = 0
      # Without a limit, sending fails for one reason only: the connection is gone.
      options = { sndhwm: 0, linger: 0, reconnect_ivl: 2**31 - 1, **curve }
      # That one tells for all that the node is silent. Pings and a full queue would end this process.
      options.merge!(rcvhwm: 0, heartbeat_ivl: 1000, heartbeat_timeout: 5000) if hello[:channel] == "coordination"
      options.each { |name, value| Zmq.option(@socket, name, value) }
      monitor = "inproc://monitor-#{Link.monitors += 1}"
      Zmq.zmq_socket_monitor(@socket, monitor, Zmq::OVER)
      Zmq.zmq_connect(@watch, monitor)
      Zmq.zmq_connect(@socket, endpoint)
      send(HELLO, "", 0, nil, hello)
      greet(endpoint)
    end

    def greet(endpoint)
      Zmq.wait([@socket, @watch], PATIENCE_S)
      kind, *, body = receive&.first
      if kind == WELCOME
        credit = body["credit"] || [0, 0]
        @granted = credit == [0, 0] ? [Float::INFINITY] * 2 : credit
        @welcome = body
        return
      end
      close
      raise Failure, { "code" => body["code"], "message" => body["reason"] } if kind == REFUSED
      raise Failure.of("unreachable", "#{endpoint} does not answer, or does not admit our key")
    end

    def close
      @closed = true
      Zmq.zmq_socket_monitor(@socket, nil, 0) # first: with nobody at the other end it would wait for ever
      [@watch, @socket].each { |socket| Zmq.zmq_close(socket) }
    end

    def leave
      Zmq.option(@socket, :linger, 1000)
      send(BYE, "", 0, nil, { reason: "done" })
      close
    end

    def closed? = @closed
    def over? = !@closed && !Zmq.receive(@watch).nil?
    def credit? = !@paused && @sent[0] < @granted[0] && @sent[1] < @granted[1]

    # The envelopes of one message; nil when there is none. What cannot be read is dropped, and nothing is answered.
    def receive
      return if @closed
      batch, *beside = Zmq.receive(@socket)
      return if batch.nil?
      return [] unless batch.start_with?("\x01".b)
      MessagePack.decode(batch.byteslice(1..)).filter_map do |envelope|
        whole(envelope, beside)
      rescue StandardError
        nil
      end
    rescue StandardError
      []
    end

    # Raises at once if the body cannot be encoded.
    def send(kind, to, id, deadline, body)
      envelope = [kind, to, id, deadline, MessagePack.encode(body)]
      return transmit(*envelope) unless NEEDS_CREDIT.include?(kind)
      @waiting << envelope
      pump
    end

    def paused=(paused)
      @paused = paused
      pump
    end

    def grant(epoch, *totals)
      return unless epoch == @epoch
      @granted = @granted.zip(totals).map(&:max)
      pump
    end

    private

    def pump
      while !@waiting.empty? && credit?
        octets = transmit(*@waiting.shift)
        @sent = [@sent[0] + 1, @sent[1] + octets] if octets.positive? # the node returns no credit for an expired call
      end
    end

    # `deadline` is when nobody waits any more; what is left is written as the envelope leaves.
    def transmit(kind, to, id, deadline, packed)
      left = deadline ? ((deadline - Fdn.now) * 1000).ceil : 0
      return 0 if @closed || (deadline && left <= 0)
      beside = packed.bytesize >= LARGE
      fields = [kind, to, id, left].map { |field| MessagePack.encode(field) }
      frame = ["\x01\x91\x96".b, *fields, *(beside ? [BESIDE, BODY] : ["\xc0".b, packed])].join
      Zmq.zmq_send(@socket, frame, frame.bytesize, Zmq::DONTWAIT | (beside ? Zmq::SNDMORE : 0))
      return frame.bytesize unless beside
      Zmq.zmq_send(@socket, packed, packed.bytesize, Zmq::DONTWAIT)
      frame.bytesize + packed.bytesize
    end

    # Put what came beside the batch into the body.
    def whole(envelope, beside)
      indexes = envelope[4] && envelope[4][6]
      return envelope unless indexes
      parts = indexes.map { |index| beside.fetch(index) }
      body = envelope[5]
      body = MessagePack.decode(parts.delete_at(body.data.unpack1("n"))) if body in MessagePack::Extension[type: 3]
      envelope[5] = fill(body, parts)
      envelope
    end

    def fill(value, parts)
      case value
      when Array then value.map { |item| fill(item, parts) }
      when Hash then value.transform_values { |item| fill(item, parts) }
      when MessagePack::Extension then value.type == 1 ? parts.fetch(value.data.unpack1("n")) : value
      else value
      end
    end
  end

  def self.now = Process.clock_gettime(Process::CLOCK_MONOTONIC)

  # See above. `keys`: { public:, secret:, nodes: }, 32 octets each; `nodes` are the public keys that the nodes may have.
  class Client
    REDIAL_S = 0.2
    RESUBSCRIBE_S = 1
    STALL_S = 30 # the longest wait for credit, or for a confirmation
    QUEUE_MAX = 65_536 # messages that wait for credit
    STAMPS_MAX = 65_536
    TURN_S = 0.02 # of one connection, so that a backlog does not hide the notice of a drain
    Call = Struct.new(:link, :deadline, :heard)
    Offer = Struct.new(:channel, :to, :body, :handler, :due_at)

    OPEN = {} # each open client, with the id of its process
    at_exit { OPEN.dup.each { |client, pid| client.flush_at_exit if pid == Process.pid } }

    attr_reader :node

    def initialize(endpoints, cluster: "fdn", name: "ruby", keys: nil, on_connected: nil, on_lost: nil)
      @endpoints, @cluster, @name, @keys = endpoints.dup, cluster, name, keys
      @on_connected, @on_lost = on_connected, on_lost
      @id = "#{name}-#{SecureRandom.hex(8)}"
      @last_id = SecureRandom.random_number(1 << 47) # a late answer to an earlier life meets nobody
      @epoch = (Time.now.to_f * 1000).to_i
      @context = Zmq.zmq_ctx_new
      @links, @calls, @offers = {}, {}, {}
      @former = {} # the connections to the draining node that the client is leaving
      @forwarding = 0 # the former connections whose casts or events are still on their way
      @held = [] # messages of the next node, which wait until the former node has sent its last one
      @stamps = {} # of the latest events that both nodes may send
      @redial_at = 0
      @depth = 0 # above 0 inside a handler
      dial_any
      OPEN[self] = Process.pid
    end

    # Ask, and go on: the block hears ITEMs, and then one REPLY, LAST or ERROR, each with its body. Returns the call's id.
    def begin(to, body, channel: "data", timeout: 5, &heard)
      ask(ready(channel), to, body, timeout, heard)
    end

    # Ask, and wait for the answer.
    def call(to, body = nil, **options)
      answer = nil
      self.begin(to, body, **options) { |*said| answer = said }
      poll until answer
      answer[0] == ERROR ? raise(Failure, answer[1]) : answer[1]
    end

    def cancel(id, code = "cancelled")
      call = @calls.delete(id) or return
      call.link.send(CANCEL, "", id, nil, nil)
      call.heard.call(ERROR, { "code" => code, "message" => "the call was given up: #{code}" })
    end

    # Both send at most once. They wait for credit, except inside a handler, and raise if they cannot send.
    def publish(subject, body) = post("events", EVENT, subject, body)
    def cast(to, body = nil) = post("data", CAST, to, body)

    # Waits until the node has all earlier casts and events. Raises if a message since the last flush may be lost.
    def flush
      all_links.each { |link| confirm(link) }
      raise @loss if @loss
    ensure
      @loss = nil
    end

    # Runs no further handler, and writes a loss to standard error.
    def flush_at_exit
      @is_exiting = true
      all_links.each { |link| confirm(link) }
    ensure
      @is_exiting = false
    end

    # The block hears events; `known` hears once that the node has answered.
    def subscribe(pattern, queue: "", known: nil, &handler)
      offer(Offer.new("events", pattern, { queue: queue }, handler), known)
    end

    # The block returns the answer to a body, or raises. `options` are those of sections 4.7 and 4.24.
    def serve(name, known: nil, options: nil, &handler) = offer(Offer.new("data", name, options, handler), known)

    # Wait until something comes, a deadline passes, or `fd` can be read; returns whether it can.
    def poll(fd = nil)
      restore
      wait = [REDIAL_S, *@calls.each_value.map { |call| call.deadline - Fdn.now }].min.clamp(0, REDIAL_S)
      wait = 0 if all_links.any? { |link| link.unread.any? }
      readable = Zmq.wait(all_links.flat_map { |link| [link.socket, link.watch] }, wait, fd)
      read_all
      readable
    end

    # Flushes, and says BYE. Raises if the node does not confirm the remaining casts and events.
    def close
      @loss = nil # an earlier loss is on standard error already
      flush
    ensure
      all_links.each { |link| report_unconfirmed(link, "a handler sent them while the client closed") }
      all_links.each(&:leave)
      @links, @former = {}, {}
      @redial_at = Float::INFINITY
      @failure = Failure.of("cancelled", "the client is closed")
      Zmq.zmq_ctx_term(@context) if @context # waits until BYE has left
      @context = nil
      OPEN.delete(self)
    end

    private

    # Coordination is last: its end hides the other channels' last answers, and fails a worker's open runs.
    def all_links = @former.values.reverse + @links.values.reverse

    # Returns a channel's connection. The node may have gone while the program was busy.
    def ready(channel)
      read_all if @depth.zero?
      restore
      link = link_of(channel)
      raise Failure.of("overloaded", "#{QUEUE_MAX} messages wait for credit") if link.waiting.size >= QUEUE_MAX
      link
    end

    def link_of(channel)
      raise @failure if @links.empty?
      @links[channel] || dial(channel, @node["endpoints"][channel])
    rescue Failure => error
      lost(error.message) unless @links.empty?
      raise
    end

    def ask(link, to, body, timeout, heard)
      id = @last_id += 1
      deadline = Fdn.now + timeout
      link.send(CALL, to, id, deadline, body)
      @calls[id] = Call.new(link, deadline, heard)
      id
    end

    def post(channel, kind, to, body)
      deadline = Fdn.now + STALL_S
      until (link = ready(channel)).credit? || @depth.positive?
        raise Failure.of("overloaded", "the node gave no credit for #{STALL_S} s") if Fdn.now >= deadline
        poll
      end
      link.send(kind, to, 0, nil, body)
      link.posted += 1
    end

    # The node answers a ping after it has taken the connection's earlier messages.
    def confirm(link)
      posted = link.posted
      return if link.confirmed == posted
      heard = proc do |kind, body|
        kind == ERROR ? report_unconfirmed(link, body["message"]) : link.confirmed = [link.confirmed, posted].max
      end
      ask(link, "fdn.node.ping", nil, STALL_S, heard)
      poll while link.confirmed < posted
    end

    def report_unconfirmed(link, reason)
      return if link.confirmed == link.posted
      @loss = Failure.of("unreachable", "#{link.posted - link.confirmed} casts or events may not have arrived: #{reason}")
      link.confirmed = link.posted
      report(@loss.message)
    end

    def report(line)
      warn "fdn: #{line}" unless line == @last_report
      @last_report = line
    end

    def read_all
      @depth += 1
      all_links.each { |link| read(link) }
      hand_over if @depth == 1
      deliver(*@held.shift) until @held.empty? || (former_sends? && @held.size < QUEUE_MAX)
      @calls.select { |_, call| call.deadline <= Fdn.now && call.link.unread.empty? }.each_key { |id| cancel(id, "deadline_exceeded") }
    ensure
      @depth -= 1
    end

    def read(link, ends_at = Fdn.now + TURN_S)
      until link.closed?
        if link.unread.empty?
          link.unread.concat(link.receive || (return link.over? && on_end(link, "the connection was closed")))
        else
          return if Fdn.now >= ends_at
          on_envelope(link, *link.unread.shift)
        end
      end
    end

    # Reads what the node has sent on its other connections, and then leaves it.
    def on_end(link, reason)
      link.ending = true
      (@former.value?(link) ? @former : @links).values.reverse_each { |other| read(other, Float::INFINITY) unless other.ending }
      lost(reason, link) unless link.closed?
    end

    # Which node listens at an address is not known beforehand, so neither is its key.
    def dial_any(endpoints = @endpoints)
      failure = Failure.of("unreachable", "no other node is known")
      endpoints.product(@keys ? @keys[:nodes] : [nil]).each do |endpoint, key|
        @curve = key ? { curve_serverkey: key, curve_publickey: @keys[:public], curve_secretkey: @keys[:secret] } : {}
        @node = dial("coordination", endpoint).welcome["identity"]
        @endpoints.rotate!(@endpoints.index(endpoint) + 1) # after a loss, this node is the last to try
        @last_report = nil
        return @on_connected&.call(@node)
      rescue Failure => error
        failure = error
      end
      raise failure
    end

    # Dials coordination if it is lost, and then sends each SUBSCRIBE that is due (section 9.3).
    def restore
      return if @links.empty? && Fdn.now < @redial_at
      dial_any if @links.empty?
      due = @offers.select { |id, offer| offer.due_at && offer.due_at <= Fdn.now && !(consumer?(id) && at_former?(id)) }
      due.each { |id, offer| offer_again(id, offer) }
    rescue Failure => error
      @failure = error
      @redial_at = Fdn.now + REDIAL_S
    end

    def dial(channel, endpoint)
      identity = { node: @id, name: @name }
      hello = { versions: [1, 1], cluster: @cluster, identity: identity, channel: channel, epoch: @epoch += 1,
                role: "client", features: %w[attachments handover] }
      link = Link.new(@context, endpoint, hello, @curve)
      link.paused = @forwarding.positive? && channel != "coordination"
      @links[channel] = link
    end

    # Ends all connections to the node of `broken`; by default, to the present node.
    def lost(reason, broken = nil)
      links = @former.value?(broken) ? @former : @links
      links.each_value(&:close)
      links.each_value { |link| report_unconfirmed(link, reason) }
      links.clear
      calls, @calls = @calls.partition { |_, call| call.link.closed? }.map(&:to_h)
      if links.equal?(@links)
        @offers.each_value { |offer| offer.due_at = 0 }
        @failure = Failure.of("unreachable", reason)
        @notice = nil
        @on_lost&.call(reason)
      end
      calls.each_value { |call| call.heard.call(ERROR, { "code" => "unreachable", "message" => reason }) }
    end

    # Takes the next step away from a draining node (section 6.4).
    def hand_over
      if @former.empty?
        move if @notice && @offers.none? { |id, _| @calls[id] }
      elsif !former_sends? && @calls.none? { |_, call| @former.value?(call.link) }
        @former.values.reverse_each(&:leave)
        @former = {}
      end
    end

    # Dials another node. If none answers, the client stays, unless its node is about to stop.
    def move
      notice, @notice = @notice, nil
      curve = @curve
      @former, @links = @links, {}
      begin
        dial_any(@endpoints[...-1])
      rescue Failure => error
        @failure = error
        @links, @former, @curve = @former, {}, curve unless notice["stopping"]
      end
      return if @former.empty?
      @offers.each_value { |offer| offer.due_at = 0 }
      @offers.each_key { |id| drain(id) if consumer?(id) } # two members of its group would take events out of order
      @former.each_value { |link| await_forwarding(link) if link.posted.positive? || link.offered.any? }
    end

    # New messages wait until the former node has passed on the earlier ones.
    def await_forwarding(link)
      @forwarding += 1
      heard = proc do |kind, body|
        link.confirmed = link.posted if kind == REPLY
        kind == ERROR ? report_unconfirmed(link, body["message"]) : body.empty? || await_forwarding(link)
        @links.each_value { |each| each.paused = false } if (@forwarding -= 1).zero?
      end
      ask(link, "fdn.node.ping", "waiting", STALL_S, heard)
    end

    def former_sends? = @former.each_value.any? { |link| link.offered.any? }
    def at_former?(id) = @former[@offers[id].channel]&.offered&.include?(id)
    def consumer?(id) = @offers[id].to.start_with?("fdn.durable.")
    def drain(id) = at_former?(id) && @former[@offers[id].channel].send(UNSUBSCRIBE, "drain", id, nil, nil)

    # The node has accepted, refused or ended a SUBSCRIBE.
    def on_offer(link, kind, id)
      kind == REPLY ? link.offered << id : link.offered.delete(id)
      drain(id) if kind == REPLY
      ask(link, "fdn.node.ping", nil, STALL_S, proc {}) if kind == LAST # BYE must not overtake the last replies
    end

    def offer(offer, known)
      link = ready(offer.channel)
      id = @last_id += 1
      @offers[id] = offer
      @calls[id] = Call.new(link, Float::INFINITY, known) if known
      link.send(SUBSCRIBE, offer.to, id, nil, offer.body)
    end

    # A node may refuse for a while: it lacks a quorum, or still holds this client's earlier offer.
    def offer_again(id, offer)
      link = link_of(offer.channel)
      offer.due_at = nil
      heard = proc { |kind, body| offer.due_at ||= Fdn.now + RESUBSCRIBE_S if kind == ERROR && body["code"] != "denied" }
      @calls[id] = Call.new(link, Float::INFINITY, heard)
      link.send(SUBSCRIBE, offer.to, id, nil, offer.channel == "events" && at_former?(id) ? { **offer.body, moved: true } : offer.body)
    end

    def on_error(id, body)
      report("#{@offers[id].to}: #{body['message']}") if @offers[id]
      return unless id.zero?
      @loss = Failure.new(body)
      report("the node refused a cast or an event: #{body['message']}")
    end

    def on_envelope(link, kind, to = "", id = 0, _deadline = 0, meta = nil, body = nil, *)
      on_error(id, body) if kind == ERROR
      case kind
      when REPLY, LAST, ERROR
        on_offer(link, kind, id) if @offers[id]
        @calls.delete(id).heard&.call(kind == LAST && body ? ERROR : kind, body) if @calls[id]&.link == link
      when ITEM then @calls[id]&.heard&.call(ITEM, body)
      when EVENT, CALL, CAST
        must_wait = !@former.value?(link) && (former_sends? || @held.any?)
        must_wait ? @held << [link, kind, to, id, meta, body] : deliver(link, kind, to, id, meta, body)
      when CREDIT then link.grant(*body) if to == ""
      when CORE then @notice = body || {} if to == "fdn.draining" && @links.value?(link)
      when BYE then on_end(link, "the node said goodbye: #{body['reason']}")
      end
    end

    def deliver(link, kind, to, id, meta, body)
      return if @is_exiting || (kind == CALL && link.closed?)
      return on_call(link, kind, to, id, body) unless kind == EVENT
      @offers[id]&.handler&.call({ to: to, body: body }) unless second_copy?(id, meta)
    end

    def second_copy?(id, meta)
      return false unless meta && meta[META_STAMP]
      stamp = [id, meta[META_ORIGIN], meta[META_STAMP]]
      return true if @stamps[stamp]
      @stamps[stamp] = true
      @stamps.shift if @stamps.size > STAMPS_MAX
      false
    end

    def on_call(link, kind, to, id, body)
      service = @offers.each_value.find { |offer| offer.channel == "data" && offer.to == to }
      result = service.handler.call(body)
      link.send(REPLY, "", id, nil, result) if kind == CALL
    rescue StandardError => error
      return report("a cast to #{to} failed: #{error.message}") if kind == CAST
      link.send(ERROR, "", id, nil, error.is_a?(Failure) ? error.body : { code: "error", message: error.message })
    end
  end
end
