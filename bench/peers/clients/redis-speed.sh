#!/bin/bash
# Times the standalone node beside Redis with appendfsync always, in turn, by redis-benchmark with 50
# clients: see run. A line has requests a second and the processor time of the server for each.
base=$((${PORT:-22400} + 4))
work=$(mktemp -d)
servers=()
end() {
	kill "${servers[@]}" 2>/dev/null
	wait
	rm -rf "$work"
}
trap end EXIT

redis() { # port, arguments
	mkdir "$work/$1"
	redis-server --port "$1" --bind 127.0.0.1 --dir "$work/$1" --appendonly yes --appendfsync always \
		--save '' "${@:2}" >"$work/$1.log" &
	servers+=($!)
	until grep -qs 'Ready to accept connections' "$work/$1.log"; do
		kill -0 $! || exit 1 # its port is that of another program
		sleep 0.1
	done
}

ticks() { awk '{ print $14 + $15 }' "/proc/$1/stat"; }

measure() { # name, process, port, arguments
	local before rate
	before=$(ticks "$2")
	rate=$(redis-benchmark -q -p "$3" -c 50 -d 100 -r 100000 -n "$each" "${@:4}" | tr '\r' '\n' |
		sed -n 's/.*: \([0-9.]*\) requests per second.*/\1/p' | tail -1)
	awk -v r="$rate" -v n="$each" -v t=$(($(ticks "$2") - before)) -v what="${*:5} $1" \
		'BEGIN { printf "%-16s %8.0f/s %6.1f µs\n", what, r, t * 10000 / n }'
}

redis "$base"
other=${servers[0]}
for _ in $(seq "${ROUNDS:-5}"); do
	for what in "set" "get" "set -P 16" "get -P 16"; do
		each=${EACH:-100000}
		[[ $what != *-P* ]] || each=$((4 * each))
		# shellcheck disable=SC2086
		measure kvd "$NODE" "${ONE#*:}" -t $what
		# shellcheck disable=SC2086
		measure redis "$other" "$base" -t $what
	done
done
