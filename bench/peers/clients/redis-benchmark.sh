#!/bin/bash
# Checks of redis-benchmark: see run. It ends when a response is an error.
failed=0
check() { # name, arguments
	if out=$(redis-benchmark -q -n 20000 -r 10000 "${@:2}" 2>&1); then
		echo "ok   $1:" "$(tr '\r' '\n' <<<"$out" | grep 'per second' | sed 's/ requests per.*//' | paste -sd,)"
	else
		echo "FAIL $1: $out"
		failed=1
	fi
}
one=(-h "${ONE%:*}" -p "${ONE#*:}")
first=${CLUSTER%%,*}
check "50 clients" "${one[@]}" -t set,get,incr,mset
check "pipelines" "${one[@]}" -t set,get,incr -P 16
# Its --cluster refuses a cluster of one shard, which is how a node describes its cluster.
check "a node of a cluster" -h "${first%:*}" -p "${first#*:}" -t set,get
exit $failed
