# Checks of the Rails cache store and Rack::Attack on the cluster: see run.
# Each store has one address. The others use other nodes, and must see the same data.
require "active_support"
require "active_support/cache"
require "active_support/core_ext/numeric/time"
require "rack/attack"
require "rack/mock"
require "redis"

$failed = false

def check(name, got, want)
  $failed ||= got != want
  puts got == want ? "ok   #{name}" : "FAIL #{name}: #{got.inspect}, not #{want.inspect}"
end

urls = ENV.fetch("CLUSTER").split(",").map { |node| "redis://#{node}" }
Redis.new(url: urls[0]).flushall
# By default the store turns an error into a cache miss.
report = ->(method:, exception:, **) { check("Rails, #{method}", exception, nil) }
a, b, c = stores = urls.map do |url|
  ActiveSupport::Cache.lookup_store(:redis_cache_store, url: url, error_handler: report)
end

values = (0...60).to_h { |i| ["k#{i}", { n: i }] }
a.write_multi(values)
check("Rails, many keys", b.read_multi(*values.keys), values)
check("Rails, fetch", [a.fetch("f", expires_in: 1.minute) { 1 }, b.fetch("f") { 2 }], [1, 1])
check("Rails, increment", stores.map { |store| store.increment("n", 2, expires_in: 60) }, [2, 4, 6])
windows = stores.map { |store| store.increment("window", 1, expires_in: 1).tap { sleep 1.2 } }
check("Rails, a counter expires", windows, [1, 1, 1])
check("Rails, unless_exist", b.write("f", 3, unless_exist: true), false)
c.delete_matched("k*")
check("Rails, delete_matched", [a.read_multi(*values.keys), a.read("f")], [{}, 1])
b.clear
check("Rails, clear", a.exist?("f"), false)

Rack::Attack.throttle("requests by ip", limit: 5, period: 10**9) { |request| request.ip }
site = Rack::MockRequest.new(Rack::Attack.new(->(_) { [200, {}, []] }))
codes = (stores + [Redis.new(url: urls[0])]).cycle(2).map do |store|
  Rack::Attack.cache.store = store
  site.get("/", "REMOTE_ADDR" => "192.0.2.1").status
end
check("Rack::Attack, throttle", codes, [200] * 5 + [429] * 3)
exit(!$failed)
