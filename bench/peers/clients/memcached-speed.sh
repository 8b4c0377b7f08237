#!/bin/bash
# Times the standalone node beside memcached, in turn, by memcslap with 50 clients: see run. A line has
# requests a second and the processor time of the server for each.
callers=50 each=${EACH:-2000}
address=127.0.0.1:$((${PORT:-22400} + 9))
/usr/bin/memcached -u nobody -l "${address%:*}" -p "${address#*:}" &
other=$!
trap 'kill $other' EXIT
sleep 1
kill -0 $other || exit 1 # its port is that of another program

ticks() { awk '{ print $14 + $15 }' "/proc/$1/stat"; }

measure() { # name, process, address, test
	local line before seconds
	while read -r line; do
		case $line in
		"Time to start"*) before=$(ticks "$2") ;; # the keys are there
		"Time to $4"*) seconds=$(grep -o '[0-9.]* seconds' <<<"$line") ;;
		esac
	done < <(stdbuf -oL memcslap -s "$3" -c $callers -e "$each" -t "$4")
	awk -v s="${seconds% *}" -v n=$((callers * each)) -v t=$(($(ticks "$2") - before)) -v what="$4 $1" \
		'BEGIN { printf "%-14s %8.0f/s %6.1f µs\n", what, n / s, t * 10000 / n }'
}

for _ in $(seq "${ROUNDS:-5}"); do
	for what in set get; do
		measure kvd "$NODE" "$MEMCACHED" $what
		measure memcached $other "$address" $what
	done
done
