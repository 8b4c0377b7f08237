package metamorphic

import "testing"

// In this list, one kind of reader is the last to need each value when their value file is rewritten. The few random
// lists that run by default do not reach that.
const pinnedValues = `batch db sync put "a" 99:1 put "b" 99:3 put "c" 99:5 put "d" 99:7 put "e" 99:9 put "f" 99:11
checkpoint c0 writable
iter i0 db - -
delete db "a" sync
snapshot s0
put db "b" 99:13 sync
begin t0 writable sync
deleterange db "c" "d" sync
ingest db 2 put "d" 99:15 overlay delete "e"
compact - -
first i0
next i0 6
scan s0 - - reverse
multiget s0 "a" "b" "c" "d" "e"
drop s0
compact - -
scan t0 - - forward
put t0 "f" 99:17 sync
commit t0 close
compact - -
scan c0 - - forward
crash Torn 1 none peek again
`

func TestReadersPinSeparatedValues(t *testing.T) {
	ops, err := parseOps(pinnedValues)
	if err != nil {
		t.Fatal(err)
	}
	var all stats
	if m := runPlans(ops, fixedPlans(), t.Name(), &all); m != nil {
		t.Fatal(m)
	}
	if all.valueRewrites == 0 || all.inherited == 0 {
		t.Errorf("the list does not cover value files: %+v", all)
	}
}
