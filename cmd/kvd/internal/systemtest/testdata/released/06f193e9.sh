#!/usr/bin/env bash
# Usage: 06f193e9.sh SOURCE
#
# Writes 06f193e9.tar.gz into the current directory. SOURCE is a checkout of commit 06f193e9, and the kvd in PATH has
# to be built from it. released_06f193e9_test.go describes the contents.
set -euo pipefail
out=$PWD/06f193e9.tar.gz
source=$(realpath "$1")
work=$(mktemp -d)
pids=()
trap 'kill -9 "${pids[@]}" 2>/dev/null || true; rm -rf "$work"' EXIT
cd "$work"
export XDG_CONFIG_HOME=$work/config KVD_ADDR=127.0.0.1:7611 KVD_TIMEOUT=1m
await() { until "$@" >/dev/null 2>&1; do [ $SECONDS -lt 240 ] || exit 1; sleep 0.2; done; }
start() { kvd --admin off --http off "$@" 2>>log >&2 & pids+=($!); }
crash() { kill -9 "${pids[@]}"; wait || true; pids=(); }
redis() { # sends one command on descriptor 3
	printf '%s\r\n' "$*" >&3
	read -r reply <&3
	[[ $reply == [+:]* ]] || { echo "$1: $reply" >&2; return 1; }
}

fill() { # NAME ADDRESS...: the same data for both kinds of node
	local name=$1 address batch
	await kvd bucket feed cfg --keep 30d
	await kvd bucket set pages linearizable
	await kvd bucket cache pages --ttl 1h --size 1GB
	await kvd put pages/home cached --ttl 20000d
	kvd put cfg/early 1
	kvd put large "$(seq 2000)"
	kvd incr atomic/counter --idempotency-key released
	exec 3<>/dev/tcp/127.0.0.1/7621
	redis SADD set a b
	for batch in 1 2 3 4; do
		redis SADD large-set $(seq -f "a-member-of-a-large-set-$batch-%04.0f" 1000)
	done
	redis ZADD ranking 2 second 1 first
	redis RPUSH list head tail
	redis SELECT 31
	redis SET key last-database
	for address in "${@:2}"; do kvd compact --addr "$address"; done
	kvd watch cfg/ --until-current --cursor-file "$name.cursor"
	kvd put cfg/late 2
	kvd backup "$name-backup"
	kvd scan -o json | LC_ALL=C sort >"$name.jsonl"
}

cat >expiring.go <<'EOF'
package main

import (
	"errors"
	"log"
	"os"
	"time"

	"kvd/lsm"
)

func main() {
	db, err := lsm.Open(os.Args[1], lsm.Options{})
	if err != nil {
		log.Fatal(err)
	}
	put := func(place string) error {
		return errors.Join(
			db.PutExpiring([]byte(place+"/live"), []byte("v"), time.Now().AddDate(70, 0, 0), lsm.Sync),
			db.PutExpiring([]byte(place+"/expired"), []byte("v"), time.Now().Add(5*time.Second), lsm.Sync))
	}
	if err := errors.Join(put("table"), db.Flush(), put("wal")); err != nil {
		log.Fatal(err)
	}
}
EOF
go -C "$source" run "$work/expiring.go" "$work/expiring"
grep -q '^kvd-7' expiring/CURRENT

start --data standalone --listen $KVD_ADDR --redis 127.0.0.1:7621 --compression zstd --separate-values
await kvd status
fill standalone $KVD_ADDR
grep -q '^kvd-8' standalone/CURRENT

target=127.0.0.1:7612
start --data target --listen $target
await kvd status --addr $target
kvd user add root --admin --token-out target-root.token --addr $target
kvd user add mirror --read-write cfg/ --read-write kvd-mirror/ --token-out target-mirror.token --addr $target
kvd auth enable --token-file target-root.token --addr $target
kvd bucket feed cfg --token-file target-root.token --addr $target
to="kvd://$target?token-file=target-mirror.token"
kvd mirror run dr --prefix cfg/ --from "kvd://$KVD_ADDR" --to "$to" &
mirror=$!
await kvd mirror wait dr --to "$to"
kill $mirror
wait $mirror || true
crash

export KVD_TLS=tls
kvd cert init
cluster=(--cluster n1=127.0.0.1:7611,n2=127.0.0.1:7612,n3=127.0.0.1:7613
	--buckets atomic=linearizable,session=lww)
start --id n1 --data n1 "${cluster[@]}" --redis 127.0.0.1:7621 --compression zstd
start --id n2 --data n2 "${cluster[@]}" --separate-values
start --id n3 --data n3 "${cluster[@]}" --compression zstd --separate-values
await kvd health
fill cluster 127.0.0.1:761{1,2,3}
crash
grep -q '^kvd-6' n1/CURRENT
grep -q '^kvd-8' n2/CURRENT

tar czSf "$out" --exclude=tls --exclude=reserve-ballast --sort=name --owner=0 --group=0 --numeric-owner \
	expiring standalone* target* cluster* n1 n2 n3
