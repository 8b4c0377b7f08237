#!/bin/bash
# Runs those of Valkey's tests that are about what kvd has: see run. It needs git and tclsh.
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
git -c advice.detachedHead=false clone -q --depth 1 --branch "${VERSION:-7.2.7}" "${VALKEY:?}" "$dir"
cd "$dir"
# CONFIG SET is how they choose encodings, which kvd does not have.
sed -i 's/^proc r {args} {/&\n    if {[string match -nocase "config set*" $args]} { return OK }/' \
	tests/test_helper.tcl
# Each script test runs through EVAL and through FCALL, and with two names of the same library.
sed -i 's/^foreach is_eval {0 1}/foreach is_eval {1}/; s/^\(foreach script_compatibility_api\) {server redis}/\1 {redis}/' \
	tests/unit/scripting.tcl
# A test that fails between MULTI and EXEC must not make the next ones fail.
sed -i 's/^\( *\)lappend ::tests_failed $details/&\n\1catch {r discard}/' tests/support/test.tcl
# These tests expect a slow script to block the server, and cannot clean up if it does not.
busy=(--skiptest '/^Timedout (read-only|script does not)' --skiptest '/script timeout$')
failed=0
for unit in ${UNITS:-type/string type/incr type/hash expire scan keyspace protocol scripting multi}; do
	./runtest --host "${ONE%:*}" --port "${ONE#*:}" --baseport "$((${ONE#*:} + 50))" --singledb \
		--ignore-encoding --ignore-digest --durable --tags "-slow -needs:debug -needs:repl -needs:config-maxmemory" \
		"${busy[@]}" --single "unit/$unit" 2>&1 | sed 's/\x1b\[[0-9;]*m//g' >log || true
	# What is wrong is told again at the end, by "***". The first letters of an answer are cut off.
	awk -v unit="$unit" '
		/^\[ok\]/ { good++ }
		/^\[exception\]/ { bad++; print "FAIL", unit, $0 }
		/^\[err\]/ {
			name = $0
			getline why
			if (name why ~ /n command .[a-zA-Z]*., with args|n Redis command called|"dump": no such|(SET|RESETSTAT) is not supp|setuser/) lacking++
			else if (name ~ /not enough good replicas|reject script do not|with config error/) lacking++ # CONFIG SET
			else { bad++; print "FAIL", unit, substr(name, 1, 100), substr(why, 1, 100) }
		}
		END {
			print bad ? "FAIL" : "ok  ", unit ":", good + 0, "pass,", bad + 0, "fail,", \
				lacking + 0, "need commands that kvd lacks"
			exit bad > 0
		}' log || failed=1
done
exit $failed
