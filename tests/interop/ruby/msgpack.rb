# MessagePack, as much of it as the wire of fdn needs. Strings in Ruby's binary encoding are octets, others are text.
module MessagePack
  DEPTH_MAX = 128
  Extension = Struct.new(:type, :data)

  module_function

  # Raises ArgumentError for a value that would not arrive equal.
  def encode(value, depth = 0)
    raise ArgumentError, "the value is nested deeper than #{DEPTH_MAX}" if depth > DEPTH_MAX
    case value
    when nil then "\xc0".b
    when true, false then (value ? "\xc3" : "\xc2").b
    when Integer then integer(value)
    when Float then [0xcb, value].pack("CG")
    when Symbol then encode(value.to_s)
    when String
      value.encoding == Encoding::BINARY ? head(value.bytesize, 0, 0, 0xc4) + value : text(value.encode("UTF-8").b)
    when Array then value.reduce(head(value.size, 0x90, 16, nil, 0xdc)) { |all, item| all << encode(item, depth + 1) }
    when Hash
      value.flatten.reduce(head(value.size, 0x80, 16, nil, 0xde)) { |all, item| all << encode(item, depth + 1) }
    when Extension then head(value.data.bytesize, 0, 0, 0xc7) + [value.type].pack("c") + value.data
    else raise ArgumentError, "#{value.class} has no form in MessagePack"
    end
  end

  def text(octets) = head(octets.bytesize, 0xa0, 32, 0xd9) + octets

  def integer(value)
    raise ArgumentError, "#{value} needs more than 64 bits; send it as text" unless value.between?(-2**63, 2**64 - 1)
    return [value].pack("c") if value.between?(-32, 127)
    return [0xd3, value].pack("Cq>") if value.negative?
    return [0xcc, value].pack("CC") if value < 0x100
    value < 0x10000 ? [0xcd, value].pack("Cn") : [0xcf, value].pack("CQ>")
  end

  # The header of a size: in one octet below `limit`, else in 8 bits (arrays and maps have no such header), 16 or 32.
  def head(size, small, limit, first, next_ = first + 1)
    return [small | size].pack("C") if size < limit
    return [first, size].pack("CC") if first && size < 0x100
    size < 0x10000 ? [next_, size].pack("Cn") : [next_ + 1, size].pack("CN")
  end

  # Raises when the octets are no value.
  def decode(octets) = Reader.new(octets.b).value

  # Reads value after value.
  class Reader
    NUMBERS = { 0xca => ["g", 4], 0xcb => ["G", 8], 0xcc => ["C", 1], 0xcd => ["n", 2], 0xce => ["N", 4], 0xcf => ["Q>", 8],
                0xd0 => ["c", 1], 0xd1 => ["s>", 2], 0xd2 => ["l>", 4], 0xd3 => ["q>", 8] }.freeze

    def initialize(octets)
      @octets = octets
      @at = 0
    end

    def value(depth = 0)
      raise "nested deeper than #{DEPTH_MAX}" if depth > DEPTH_MAX
      head = size(1)
      case head
      when 0x00..0x7f then head
      when 0x80..0x8f then map(head & 0x0f, depth)
      when 0x90..0x9f then array(head & 0x0f, depth)
      when 0xa0..0xbf then string(head & 0x1f)
      when 0xe0..0xff then head - 0x100
      when 0xc0 then nil
      when 0xc2, 0xc3 then head == 0xc3
      when 0xc4..0xc6 then take(size(1 << (head - 0xc4)))
      when 0xc7..0xc9 then extension(size(1 << (head - 0xc7)))
      when 0xca..0xd3 then take(NUMBERS[head][1]).unpack1(NUMBERS[head][0])
      when 0xd4..0xd8 then extension(1 << (head - 0xd4))
      when 0xd9..0xdb then string(size(1 << (head - 0xd9)))
      when 0xdc, 0xdd then array(size(2 << (head - 0xdc)), depth)
      when 0xde, 0xdf then map(size(2 << (head - 0xde)), depth)
      else raise "octet 0xc1 is never used"
      end
    end

    private

    def take(size)
      raise "#{size} octets announced beyond the end" if size > @octets.bytesize - @at
      @at += size
      @octets.byteslice(@at - size, size)
    end

    def size(width) = take(width).unpack1({ 1 => "C", 2 => "n", 4 => "N" }[width])

    def array(count, depth) = Array.new([count, @octets.bytesize - @at].min) { value(depth + 1) }

    def map(count, depth)
      (1..count).each_with_object({}) { |_, held| held[value(depth + 1)] = value(depth + 1) }
    end

    def extension(size) = Extension.new(take(1).unpack1("c"), take(size))

    def string(size)
      text = take(size).force_encoding("UTF-8")
      text.valid_encoding? ? text : raise("text that is not UTF-8")
    end
  end
end
