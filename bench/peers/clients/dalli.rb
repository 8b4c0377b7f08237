# Checks of Dalli, in each protocol that the installed version has: see run.
require 'dalli'

Dalli.logger.level = Logger::FATAL
$failed = false

def check(name, seen, want)
  $failed ||= seen != want
  puts seen == want ? "ok   #{name}" : "FAIL #{name} #{seen.inspect[0, 300]}"
end

def everyday(name, servers, options)
  c = Dalli::Client.new(servers, options)
  values = { 'text' => 'grüße', 'number' => 42, 'a key with spaces ü' => [1, { a: nil }], 'large' => 'v' * 100_000 }
  values.each { |key, value| c.set(key, value) }
  check "#{name}, values keep their types", values.keys.to_h { |key| [key, c.get(key)] }, values
  many = (1..300).to_h { |i| ["key#{i}", "value #{i}"] }
  c.multi { many.each { |key, value| c.set(key, value) } }
  check "#{name}, quiet writes and a multi-key read", c.get_multi(many.keys + ['none']), many
  c.replace('none', 1)
  check "#{name}, add, replace", [!!c.add('a', 1), !!c.add('a', 2), c.get('none')], [true, false, nil]
  check "#{name}, counters", [c.incr('n'), c.incr('n', 1, 0, 10), c.incr('n', 5), c.decr('n', 99)], [nil, 10, 15, 0]
  c.set('raw', 'b', 0, raw: true) && c.append('raw', 'c') && c.prepend('raw', 'a')
  check "#{name}, append, prepend", c.get('raw', raw: true), 'abc'
  first = c.set('a', 1)
  second = c.set_cas('a', 2, first)
  check "#{name}, cas", [c.get_cas('a'), !!c.set_cas('a', 3, first), !!c.delete_cas('a', first)],
        [[2, second], false, false]
  check "#{name}, delete", [!!c.delete('a'), !!c.delete('a'), c.fetch('a') { 7 }, c.get('a')], [true, false, 7, 7]
  %w[short touched read].each { |key| c.set(key, 1, 2) }
  c.touch('touched', 100) && c.gat('read', 100)
  sleep 2.1
  check "#{name}, expiry", %w[short touched read].map { |key| c.get(key) }, [nil, 1, 1]
  c.set('sum', 0)
  Array.new(4) do
    Thread.new do
      own = Dalli::Client.new(servers, options)
      10.times { nil until own.cas('sum') { |n| n + 1 } }
    end
  end.each(&:join)
  check "#{name}, cas in 4 threads", c.get('sum'), 40
  check "#{name}, stats", c.stats.values.map { |stats| stats['version'] }, c.version.values
end

version = Gem::Version.new(Dalli::VERSION)
protocols = { binary: version < Gem::Version.new('5'), meta: version >= Gem::Version.new('3.2') }.select { _2 }.keys
protocols.each do |protocol|
  options = { namespace: "dalli#{rand(1 << 30)}", socket_timeout: 10 }
  options[:protocol] = protocol if protocols.size > 1
  everyday("#{version} #{protocol}, one node", ENV.fetch('MEMCACHED'), options)
  everyday("#{version} #{protocol}, three nodes", ENV.fetch('MEMCACHED_CLUSTER').split(','), options)
end

options = protocols.size > 1 ? { protocol: :meta } : {}
c = Dalli::Client.new(ENV.fetch('MEMCACHED_CLUSTER').split(','), options.merge(socket_timeout: 10))
def insist
  deadline ||= Time.now + 20
  yield
rescue Dalli::DalliError
  retry if Time.now < deadline && sleep(0.05)
  raise
end
300.times do |i|
  Process.kill('KILL', Integer(ENV.fetch('VICTIM'))) if i == 100
  insist { c.set("d:#{i}", i) }
end
check 'nothing is lost when a node dies', (0...300).reject { |i| insist { c.get("d:#{i}") } == i }, []
exit !$failed
