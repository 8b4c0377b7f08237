#!/usr/bin/env bash
# Usage: 4d3ed20f.sh SOURCE
#
# Writes COMMIT.tar.gz into the current directory. SOURCE is a checkout of commit 4d3ed20f or a later release, and the
# kvd in PATH has to be built from it. released_4d3ed20f_test.go describes the contents.
set -euo pipefail
out=$PWD/$(git -C "$1" rev-parse --short=8 HEAD).tar.gz
source=$(realpath "$1")
work=$(mktemp -d)
pids=()
trap 'kill -9 "${pids[@]}" 2>/dev/null || true; rm -rf "$work"' EXIT
cd "$work"
export XDG_CONFIG_HOME=$work/config KVD_ADDR=127.0.0.1:7611 KVD_TIMEOUT=1m
await() { until "$@" >/dev/null 2>&1; do [ $SECONDS -lt 600 ] || exit 1; sleep 0.2; done; }
start() { kvd --admin off --http off "$@" 2>>log >&2 & pids+=($!); }
crash() { kill -9 "${pids[@]}"; wait || true; pids=(); }
redis() { # sends one command on descriptor 3
	printf '%s\r\n' "$*" >&3
	read -r reply <&3
	[[ $reply == [+:]* ]] || { echo "$1: $reply" >&2; return 1; }
}

fill() { # NAME: the same data for both kinds of node
	local batch database
	await kvd bucket cache atomic --ttl 3650d --size 1GB
	exec 3<>/dev/tcp/127.0.0.1/7621
	redis SET hidden v
	redis MSET '{tag}a' 1 '{tag}b' 2
	for batch in 1 2 3 4; do
		redis ZADD ranking $(seq ${batch}000 ${batch}999 | sed 's/.*/& a-member-of-a-large-sorted-set-&/')
	done
	for database in 1 2; do
		redis SELECT $database
		for batch in 1 2 3; do redis MSET $(seq -f "{flushed}$batch-%.0f v" 500); done
	done
	redis FLUSHDB
	redis SET '{flushed}later' v
	kvd watch cfg/ --until-current --cursor-file "$1.cursor"
	kvd put cfg/late 2
	kvd backup "$1-backup"
	kvd scan -o json | LC_ALL=C sort >"$1.jsonl"
}

create_cfg() {
	await kvd bucket set cfg linearizable
	await kvd bucket feed cfg --keep 30d
}

mirror_to() { # NAME [URL_PARAMETERS]: copies cfg/ from the standalone node to KVD_ADDR
	local to="kvd://$KVD_ADDR?token-file=$1-mirror.token${2:-}" mirror
	kvd user add root --admin --token-out "$1-root.token"
	kvd user add mirror --read-write cfg/ --read-write kvd-mirror/ --token-out "$1-mirror.token"
	kvd auth enable --token-file "$1-root.token"
	env -u KVD_TLS kvd mirror run dr --prefix cfg/ --from kvd://127.0.0.1:7614 --to "$to" &
	mirror=$!
	await kvd mirror wait dr --to "$to"
	kill $mirror
	wait $mirror || true
}

promote() { # NAME [URL_PARAMETERS]
	kvd mirror promote dr --to "kvd://$KVD_ADDR?token-file=$1-root.token${2:-}"
	kvd auth disable --token-file "$1-root.token"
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

# The second attempt of a write, which leaves a marker.
cat >repeated.go <<'EOF'
package main

import (
	"context"
	"log"
	"os"
	"time"

	"kvd/lsm/kv"
	"kvd/netquic"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

func must[T any](v T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return v
}

func main() {
	c := must(netquic.NewClient(os.Args[1], netquic.Options{Authority: must(netquic.LoadAuthority(os.Args[2]))}))
	now := uint64(time.Now().UnixMilli())
	op := wire.Op{Kind: wire.KindWrite, Level: ring.All, Durability: kv.Sync, Key: []byte("repeated"),
		Value: []byte("v"), Floor: now, Ceiling: now + 5000}
	must(c.Call(context.Background(), op.Encode(), nil))
}
EOF
go -C "$source" build -o "$work/repeated" "$work/repeated.go"

KVD_ADDR=127.0.0.1:7614
start --data standalone --listen $KVD_ADDR --redis 127.0.0.1:7621 --redis-flush
create_cfg
kvd put cfg/early 1
fill standalone
crash
start --data standalone --listen $KVD_ADDR # the journal jumps

for site in target:7615 promoted:7616; do
	KVD_ADDR=127.0.0.1:${site#*:}
	start --data "${site%:*}" --listen $KVD_ADDR
	create_cfg
	mirror_to "${site%:*}"
done
promote promoted

export KVD_TLS=tls KVD_ADDR=127.0.0.1:7611
kvd cert init
member() {
	start --id "$1" --data "$1" --cluster n1=127.0.0.1:7611,n2=127.0.0.1:7612,n3=127.0.0.1:7613 \
		--buckets atomic=linearizable,session=lww "${@:2}"
}
stop_last() { kill "$1" "${pids[-1]}"; wait "${pids[-1]}" || true; unset 'pids[-1]'; }
member n1 --redis 127.0.0.1:7621 --redis-flush
member n2
member n3
await kvd health
create_cfg
mirror_to cluster '&tls=tls'
promote cluster '&tls=tls'
./repeated $KVD_ADDR tls/ca.pem
kvd get repeated
fill cluster

stop_last -TERM
redis SELECT 1
redis FLUSHDB
redis SET '{flushed}hinted' v
redis MSET '{tag}c' 3 '{tag}d' 4
kvd scan -o json | LC_ALL=C sort >cluster-last.jsonl
sleep 5 # until the hints are on disk
crash

# A cluster without redundancy loses the disk of a member.
has_lost() { kvd node ls -o json | grep last-loss; }
for id in n1 n2 n3; do member $id --data loss-$id --replicas 1; done
await kvd bucket feed cfg
await kvd node set n1 --weight 1 --yes
sleep 10 # until the topology has the IDs of the disks
stop_last -KILL
rm -r loss-n3
member n3 --data loss-n3 --replicas 1
await has_lost
crash

# A new cluster is filled from the backup of the first one, and takes a backup to a copy of that location.
cp -r cluster-backup rebuilt-backup
for id in n1 n2 n3; do member $id --data rebuilt-$id; done
await kvd health
kvd restore rebuilt-backup --running
kvd backup rebuilt-backup
kvd scan -o json | LC_ALL=C sort >rebuilt.jsonl
crash

tar czSf "$out" --exclude=tls --exclude=reserve-ballast --sort=name --owner=0 --group=0 --numeric-owner \
	expiring standalone* target* promoted cluster* n1 n2 n3 loss-* rebuilt*
