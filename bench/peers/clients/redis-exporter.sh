#!/bin/bash
# Checks of redis_exporter: see run.
exporter=$(type -p redis_exporter prometheus-redis-exporter | head -n 1)
listen=${ONE%:*}:$((${ONE#*:} + 40))
"${exporter:?install redis_exporter}" -redis.addr= -web.listen-address "$listen" 2>/dev/null &
trap 'kill $!' EXIT
failed=0
check() { # name, what is seen, what is wanted
	if [ "$2" = "$3" ]; then echo "ok   $1"; else echo "FAIL $1: $2, not $3"; failed=1; fi
}
scrape() { metrics=$(curl -s --retry 5 --retry-connrefused "http://$listen/scrape?target=$addr"); }
value() { awk -v name="$1" '$1 == name { printf "%.0f", $2 }' <<<"$metrics"; }

for addr in "$ONE" "${CLUSTER%%,*}"; do
	cli=(redis-cli -u "redis://$addr")
	printf '%s\n' flushall 'mset a 1 b 2' 'set c 3 ex 999' 'select 3' 'hset h f v' | "${cli[@]}" >/dev/null
	for _ in {1..90}; do # an earlier check may have left cached key counts
		scrape
		[ "$(value 'redis_db_keys{db="db3"}')" != 1 ] || break
		sleep 1
	done
	check "$addr, up" "$(value redis_up)" 1
	check "$addr, keys" "$(value 'redis_db_keys{db="db0"}') $(value 'redis_db_keys_expiring{db="db0"}') \
$(value 'redis_db_keys{db="db3"}')" "3 1 1"
	check "$addr, memory" "$(($(value redis_memory_used_bytes) + 0 > 1 << 20))" 1
	hits=$(value redis_keyspace_hits_total) misses=$(value redis_keyspace_misses_total)
	"${cli[@]}" mget a b absent >/dev/null
	scrape
	check "$addr, hits and misses" \
		"$(($(value redis_keyspace_hits_total) - hits)) $(($(value redis_keyspace_misses_total) - misses))" "2 1"
done
exit $failed
