#!/usr/bin/env bash
# Writes ce1f630b.tar.gz into the current directory. The kvd in PATH has to be built from commit ce1f630b;
# redis-cli is needed too. released_ce1f630b_test.go describes the contents.
set -euo pipefail
out=$PWD/ce1f630b.tar.gz
work=$(mktemp -d)
pids=()
trap 'kill -9 "${pids[@]}" 2>/dev/null || true; rm -rf "$work"' EXIT
cd "$work"
export XDG_CONFIG_HOME=$work/config KVD_ADDR=127.0.0.1:7611 KVD_TIMEOUT=1m
await() { until "$@" >/dev/null 2>&1; do [ $SECONDS -lt 240 ] || exit 1; sleep 0.2; done; }
start() { kvd --admin off --http off "$@" 2>>log >&2 & pids+=($!); }
crash() { kill -9 "${pids[@]}"; wait || true; pids=(); }
fronts=(--redis 127.0.0.1:7621 --memcached 127.0.0.1:7631)
redis() { redis-cli -e -p 7621 "$@" >/dev/null; }

fill() { # NAME: the same data for both kinds of node
	await kvd put expires/later value --expires 2090-01-01T00:00:00Z
	kvd put deleted value
	kvd del deleted
	kvd put siblings first
	context=$(kvd get siblings -o json | sed 's/.*"context":"\([^"]*\)".*/\1/')
	kvd put siblings one --context "$context"
	kvd put siblings two --context "$context"
	kvd incr atomic/counter 41
	redis HSET hash name Ada city London
	redis PEXPIREAT hash 3786912000000
	redis SET lock owner NX PXAT 3786912000000
	redis MSET '{tag}a' 1 '{tag}b' 2
	exec 3<>/dev/tcp/127.0.0.1/7631
	printf 'set flagged 42 0 5\r\nhello\r\n' >&3
	read -r reply <&3 && [ "$reply" = $'STORED\r' ]
	kvd backup "$1-backup"
	kvd put unflushed 'only in the write-ahead log'
	kvd scan -o json | LC_ALL=C sort >"$1-last.jsonl"
	grep -v '"key":"unflushed"' "$1-last.jsonl" >"$1.jsonl"
	crash
}

start --data standalone --listen $KVD_ADDR "${fronts[@]}"
await kvd status
redis ZADD ranking $(seq 1000 3999 | sed 's/.*/& a-member-of-a-large-sorted-set-&/')
fill standalone

export KVD_TLS=tls
kvd cert init
cluster=(--cluster n1=127.0.0.1:7611,n2=127.0.0.1:7612,n3=127.0.0.1:7613
	--buckets atomic=linearizable,session=lww)
start --id n1 --data n1 "${cluster[@]}" "${fronts[@]}"
start --id n2 --data n2 "${cluster[@]}"
start --id n3 --data n3 "${cluster[@]}"
await kvd health
kvd put session/1 last
fill cluster

tar czSf "$out" --exclude=tls --exclude=reserve-ballast --sort=name --owner=0 --group=0 --numeric-owner \
	standalone* cluster* n1 n2 n3
