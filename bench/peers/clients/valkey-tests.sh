#!/bin/bash
# Runs those of Valkey's tests that are about what kvd has: see run. It needs git and tclsh.
# UNITS selects the units. If LOGS names a directory, the output of each unit is kept there.
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
logs=$(realpath "${LOGS:-$dir}")
git -c advice.detachedHead=false clone -q --depth 1 --branch "${VERSION:-7.2.7}" "${VALKEY:?}" "$dir"
cd "$dir"
# CONFIG SET is how they choose encodings, which kvd does not have. They also save and restore those settings.
sed -i 's/^proc r {args} {/&\n    if {[string match -nocase "config set*" $args]} { return OK }\
    if {[regexp {^config get (\\S+-(?:max-\\S+|compress-depth))$} $args -> name]} { return [list $name 128] }/' \
	tests/test_helper.tcl
# Each script test runs through EVAL and through FCALL, and with two names of the same library.
sed -i 's/^foreach is_eval {0 1}/foreach is_eval {1}/; s/^\(foreach script_compatibility_api\) {server redis}/\1 {redis}/' \
	tests/unit/scripting.tcl
# A test that fails in a transaction, with RESP3 or while it reads raw replies must not make the next ones fail.
sed -i 's/^\( *\)lappend ::tests_failed $details/&\n\1catch {r readraw 0; r reset}/' tests/support/test.tcl

# These tests are skipped by name and counted as unsupported, because they would wait or could not clean up.
unsupported=(
	'^Timedout (read-only|script does not)|script timeout$' # they expect a slow script to block the server
	'\mB[LRZ]M?(POP|MOVE)|^Linked LMOVEs|[Uu]nblock|^Blocking command|blocked client' # blocking commands
	'^MIGRATE'
)
skip=()
for pattern in "${unsupported[@]}"; do skip+=(--skiptest "/$pattern"); done

units=(type/{string,incr,hash,set,zset,list,list-3} dump expire scan keyspace protocol scripting multi)
failed=0
for unit in ${UNITS:-${units[*]}}; do
	log=$logs/${unit#*/}.log
	./runtest --host "${ONE%:*}" --port "${ONE#*:}" --baseport "$((${ONE#*:} + 50))" --singledb --timeout 300 \
		--ignore-encoding --ignore-digest --durable --tags "-slow -needs:debug -needs:repl -needs:config-maxmemory" \
		"${skip[@]}" --single "unit/$unit" 2>&1 | sed 's/\x1b\[[0-9;]*m//g' >"$log" || true
	# What is wrong is told again at the end, by "***". The first letters of an answer are cut off.
	# An error outside of a test has no name. It ends a group of tests early, so it always is a failure.
	awk -v unit="$unit" '
		/^\[ok\]/ { good++ }
		/^\[skip\]/ { lacking++ }
		/^\[ignore\]/ { excluded++ }
		/^\[exception\]/ { bad++; print "FAIL", unit, $0 }
		/The End/ { hasEnded = 1 }
		/^\[err\]/ {
			name = $0
			getline why
			if (name !~ / in tests\//) { bad++; print "FAIL", unit, "ended early:", name }
			else if (why ~ /n command .[a-zA-Z]*., with args|n Redis command called|(SET|RESETSTAT) is not supp|setuser/) lacking++
			else if (name ~ /not enough good replicas|reject script do not|with config error/) lacking++ # CONFIG SET
			else { bad++; print "FAIL", unit, substr(name, 1, 100), substr(why, 1, 160) }
		}
		END {
			if (!hasEnded) { bad++; print "FAIL", unit, "ended early" }
			print bad ? "FAIL" : "ok  ", unit ":", good + 0, "pass,", bad + 0, "fail,", \
				lacking + 0, "need commands that kvd lacks,", excluded + 0, "excluded by tag"
			exit bad > 0
		}' "$log" || failed=1
done
exit $failed
