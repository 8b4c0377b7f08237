#!/bin/bash
# Runs the procedures of docs/security.md and docs/reference/certificates.md against real nodes on
# loopback addresses, with curl, redis-cli and openssl as clients. It takes about four minutes, because
# nodes reload once a minute.
#
# usage: check-tls.sh [standalone|provided|ca]...    kvd must be in PATH; Linux only
set -eu
work=$(mktemp -d); cd "$work"
export XDG_CONFIG_HOME=$work/config
declare -A pids
trap 'status=$?; kill ${pids[@]} 2>/dev/null || true; wait; [ $status = 0 ] && rm -rf "$work" || echo "FAILED; see $work"' EXIT

await() { local end=$((SECONDS + 90)); until "$@" >/dev/null 2>&1; do [ $SECONDS -lt $end ] || "$@"; sleep 1; done; }
refused() { if "$@" >/dev/null 2>&1; then echo "not refused: $*"; return 1; fi; }
expect() { local got; got=$("${@:2}"); [ "$got" = "$1" ] || { echo "got '$got', want '$1': ${*:2}"; return 1; }; }
start() { kvd serve --data "$1" "${@:2}" >"$1.out" 2>"$1.log" & pids[$1]=$!; await grep '"msg":"serving"' "$1.log"; }
stop() { for n; do kill "${pids[$n]}"; wait "${pids[$n]}"; unset "pids[$n]"; done; }
reloads() { [ "$(grep -c 'loaded a new certificate' "$1.log")" -ge "$2" ]; }

standalone() {
	local flags=(--secure --listen 127.0.0.2:24700 --http 127.0.0.2:24780 --redis 127.0.0.2:24779
		--memcached 127.0.0.2:24711 --admin 127.0.0.2:24701) url=https://127.0.0.2:24780/v1/kv/greeting
	local own=(--tls data/tls --cert n1 --addr 127.0.0.2:24700) curl=(curl -fsS --cacert tls/ca.pem)
	local redis=(redis-cli --tls --cacert tls/ca.pem -h 127.0.0.2 -p 24779)
	start data "${flags[@]}"
	mkdir tls; cp data/tls/ca.pem tls
	kvd cert client app --tls data/tls
	local cert=(--cert data/tls/app.pem --key data/tls/app.key)
	kvd user add ops --admin --token-out ops.token "${own[@]}"
	kvd user add app --read '' --cert-only "${own[@]}"
	local token; token=$(cat ops.token)
	refused "${curl[@]}" -X PUT -d x $url
	refused "${curl[@]}" -X PUT -d x "${cert[@]}" $url
	refused "${curl[@]}" -X PUT -d x -H "Authorization: Bearer $token" $url
	refused kvd put greeting x --tls tls --addr 127.0.0.2:24700
	kvd auth enable "${own[@]}"
	clients() {
		"${curl[@]}" -X PUT -d hello -H "Authorization: Bearer $token" $url
		expect hello "${curl[@]}" "${cert[@]}" $url
		refused "${curl[@]}" -X PUT -d x "${cert[@]}" $url
		refused "${curl[@]}" $url
		expect hello kvd get greeting --tls tls --addr 127.0.0.2:24700 --token-file ops.token
		expect hello kvd get greeting --tls data/tls --cert app --addr 127.0.0.2:24700
		REDISCLI_AUTH=$token expect OK "${redis[@]}" set k v
		expect v "${redis[@]}" "${cert[@]}" get k
		"${redis[@]}" get k | grep -q NOAUTH
		printf 'get k\r\nquit\r\n' | openssl s_client -quiet -connect 127.0.0.2:24711 -CAfile tls/ca.pem \
			-verify_ip 127.0.0.2 -verify_return_error -cert data/tls/app.pem -key data/tls/app.key 2>/dev/null |
			grep -q '^VALUE k'
		"${curl[@]}" "${cert[@]}" -o /dev/null https://127.0.0.2:24701/
		refused "${curl[@]}" https://127.0.0.2:24701/
		kvd auth disable "${own[@]}"
		refused "${curl[@]}" "${cert[@]}" $url
		refused "${curl[@]}" -H "Authorization: Bearer $token" $url
		refused kvd get greeting --tls data/tls --cert app --addr 127.0.0.2:24700
		"${redis[@]}" "${cert[@]}" get k | grep -q NOAUTH
		kvd auth enable "${own[@]}"
	}
	clients
	kvd node invite n2 --tls data/tls --addr 127.0.0.2:24700 --yes
	start second --join n2.invite --listen 127.0.0.3:24700 --admin off --http off
	clients
	stop data; start data "${flags[@]}" --tls-hosts db.example
	await kvd get greeting "${own[@]}"
	expect hello "${curl[@]}" "${cert[@]}" --resolve db.example:24780:127.0.0.2 https://db.example:24780/v1/kv/greeting
	stop data second
}

# sign NAME ISSUER ALGORITHM EXTENSIONS writes NAME.key, and NAME.crt with its chain.
sign() {
	openssl req -new -newkey "$3" -nodes -keyout "$1.key" -subj "/CN=$1" 2>/dev/null |
		openssl x509 -req -CA "$2.crt" -CAkey "$2.key" -days 90 -extfile <(printf "$4") 2>/dev/null >"$1.crt"
	cat "$2.crt" >>"$1.crt"
}

# publish DIR NAME replaces the Secret in DIR as the kubelet does.
publish() {
	mkdir -p "$1/..$2"; cp root.crt "$1/..$2/ca.crt"; cp "$2.crt" "$1/..$2/tls.crt"; cp "$2.key" "$1/..$2/tls.key"
	ln -s "..$2" "$1/..next"; mv -T "$1/..next" "$1/..data"
	for f in ca.crt tls.crt tls.key; do ln -sf "..data/$f" "$1/$f"; done
}

provided() {
	local shared='subjectAltName=URI:kvd://node/p*,IP:127.0.0.2\nextendedKeyUsage=serverAuth,clientAuth'
	openssl req -x509 -newkey rsa:2048 -nodes -keyout root.key -out root.crt -subj /CN=root -days 90 2>/dev/null
	sign middle root rsa:2048 'basicConstraints=critical,CA:true\nkeyUsage=keyCertSign'
	sign first middle rsa:2048 "$shared"; sign renewed middle ed25519 "$shared"
	publish leaf first; publish issuer middle
	start p0 --id p0 --tls leaf --listen 127.0.0.2:24710 --admin 127.0.0.2:24712 --http off
	start p1 --id p1 --tls leaf --listen 127.0.0.3:24710 --join 127.0.0.2:24710 --admin off --http off
	start q2 --id q2 --tls issuer --listen 127.0.0.4:24710 --join 127.0.0.2:24710 --admin 127.0.0.4:24712 --http off
	local client=(--tls q2/tls --cert q2 --addr 127.0.0.2:24710)
	await kvd put k v --w 3 "${client[@]}"
	for host in 127.0.0.2 127.0.0.4; do expect ok curl -fsS --cacert root.crt https://$host:24712/livez; done
	publish leaf renewed; await reloads p0 1
	openssl s_client -connect 127.0.0.2:24712 </dev/null 2>/dev/null | grep -q 'subject=CN *= *renewed'
	stop p1; start p1 --id p1 --tls leaf --listen 127.0.0.3:24710 --admin off --http off
	await kvd put k v --w ALL --sloppy=false "${client[@]}"
	kvd cert ls --tls leaf; kvd cert ls --tls issuer
	stop p0 p1 q2
}

ca() {
	local at=(--addr 127.0.0.2:24720) quiet=(--admin off --http off)
	member() { start "$1" --listen "127.0.0.$((${1#m} + 1)):24720" "${quiet[@]}" "${@:2}"; }
	member m1 --id m1 --tls m1-tls
	kvd put before 1 --tls m1-tls "${at[@]}"
	local context; context=$(kvd get before -o json --tls m1-tls "${at[@]}" | sed -n 's/.*"context": *"\([^"]*\)".*/\1/p')

	echo "moving the CA key"
	mkdir ca; cp -p m1-tls/{ca.pem,ca.key,founded} ca
	kvd cert ls --tls ca | grep -q 'authority.*present'
	rm m1-tls/ca.key
	kvd node invite m2 --tls ca "${at[@]}"; member m2 --join m2.invite

	echo "losing the CA key"
	rm -r ca
	kvd cert init --tls new
	for dir in m1-tls m2/tls; do cat new/ca.pem >>$dir/ca.pem; done
	await reloads m1 1; await reloads m2 1
	cp m1-tls/ca.pem new/ca.pem
	kvd node invite m3 --tls new "${at[@]}"; member m3 --join m3.invite
	kvd cert client app --tls new
	local app=(--tls new --cert app "${at[@]}")
	await kvd put during 2 --w 3 --sloppy=false "${app[@]}"

	echo "replacing the CA"
	cp -r m1-tls leaked
	kvd cert node m1 --tls new; kvd cert node m2 --tls new
	cp -p new/m1.{pem,key} m1-tls; cp -p new/m2.{pem,key} m2/tls
	await reloads m1 2; await reloads m2 2
	for dir in new m1-tls m2/tls m3/tls; do sed -i '1,/END CERTIFICATE/d' $dir/ca.pem; done
	stop m1; member m1 --id m1 --tls m1-tls; await kvd health "${app[@]}"
	for n in m2 m3; do stop $n; member $n; await kvd health "${app[@]}"; done
	kvd put before 3 --context "$context" --w 3 "${app[@]}"
	expect 3 kvd get before "${app[@]}"
	refused kvd get before --tls leaked --cert m1 "${at[@]}"
	stop m1 m2 m3
}

[ $# != 0 ] || set -- standalone provided ca
for part; do echo "== $part"; $part; done
echo PASSED
