#!/bin/bash
# Checks of redis-cli: see run.
cli=(redis-cli -h "${ONE%:*}" -p "${ONE#*:}")
failed=0
check() { # name, what is seen, what is wanted
	if [ "$2" = "$3" ]; then echo "ok   $1"; else echo "FAIL $1: $2, not $3"; failed=1; fi
}
"${cli[@]}" flushall >/dev/null
check "connects, $(redis-cli --version)" "$("${cli[@]}" set k 'a b'; "${cli[@]}" get k)" $'OK\na b'
check "RESP3" "$("${cli[@]}" -3 --no-raw hset h f v; "${cli[@]}" -3 --no-raw hgetall h)" \
	$'(integer) 1\n1# "f" => "v"'
check "--pipe" "$(for i in {1..1000}; do echo "SET scan:$i $i"; done | "${cli[@]}" --pipe | tail -n 1)" \
	"errors: 0, replies: 1000"
check "--scan" "$("${cli[@]}" --scan --pattern 'scan:*' | sort -u | wc -l)" 1000
check "--bigkeys" "$("${cli[@]}" --bigkeys | grep -o '1001 strings')" "1001 strings"
check "expiry" "$("${cli[@]}" set short 1 px 50; sleep 0.1; "${cli[@]}" exists short)" $'OK\n0'
check "MULTI" "$(printf 'multi\nincr n\ninfo cluster\nexec\n' | "${cli[@]}" | grep -c cluster_enabled)" 1
first=${CLUSTER%%,*}
member=(redis-cli -c -h "${first%:*}" -p "${first#*:}")
check "cluster mode" "$("${member[@]}" cluster nodes | grep -c connected)" 3
"${member[@]}" flushall >/dev/null
for i in {1..300}; do echo "SET all:$i v"; done | "${member[@]}" >/dev/null
check "cluster mode, --scan" "$("${member[@]}" --scan | sort | uniq -u | wc -l)" 300
check "cluster mode, DBSIZE" "$("${member[@]}" dbsize)" 300
check "cluster mode, FLUSHDB" "$("${member[@]}" flushdb; "${member[@]}" exists all:{1..300})" $'OK\n0'
check "--cluster call" "$(redis-cli --cluster call "$first" ping | grep -c PONG)" 3
exit $failed
