package txnmodel

import (
	"slices"
	"testing"
)

// request is a plain request if it uses one key, and otherwise a transaction. Its writes are
// conditional on all values that it saw, which covers every kind of check.
type request struct {
	uses        [numKeys]bool
	writes      state
	saw         state
	isEvaluated bool
	begin, end  int // end is 0 if there was no response
}

// applyTo returns the state after r. ok is false if r cannot have run in the state s. A value with
// a TTL may expire at any time, but must not reappear.
func (r *request) applyTo(s state) (next state, ok bool) {
	for key, isUsed := range r.uses {
		if isUsed && r.saw[key] != s[key] && (r.saw[key] != absent || !s[key].mayExpire()) {
			return s, false
		}
		if r.writes[key] != unchanged {
			s[key] = r.writes[key]
		} else if isUsed {
			s[key] = r.saw[key]
		}
	}
	return s, true
}

// isSerializable searches for a serial order that respects real time, and that has all requests
// with a response and any subset of the others.
func isSerializable(history []*request) bool {
	history = slices.DeleteFunc(slices.Clone(history), func(r *request) bool { return !r.isEvaluated })
	type position struct {
		done  uint32
		state state
	}
	visited := map[position]bool{}
	var search func(position) bool
	search = func(p position) bool {
		firstEnd := 0
		for i, r := range history {
			if p.done&(1<<i) == 0 && r.end != 0 && (firstEnd == 0 || r.end < firstEnd) {
				firstEnd = r.end
			}
		}
		if firstEnd == 0 || visited[p] {
			return firstEnd == 0
		}
		visited[p] = true
		for i, r := range history {
			if p.done&(1<<i) != 0 || r.begin > firstEnd {
				continue
			}
			if next, ok := r.applyTo(p.state); ok && search(position{p.done | 1<<i, next}) {
				return true
			}
		}
		return false
	}
	return search(position{})
}

func TestCheckerRejectsTornAndStaleReads(t *testing.T) {
	both, none := [numKeys]bool{true, true}, state{unchanged, unchanged, unchanged}
	for _, c := range []struct {
		name     string
		writeEnd int
		saw      state
		want     bool
	}{
		{"whole", 2, state{2, 4}, true},
		{"torn", 0, state{2, absent}, false},
		{"stale", 2, state{}, false},
		{"in doubt and not applied", 0, state{}, true},
		{"concurrent", 5, state{}, true},
	} {
		write := &request{uses: both, writes: state{2, 4, unchanged}, isEvaluated: true, begin: 1, end: c.writeEnd}
		read := &request{uses: both, writes: none, saw: c.saw, isEvaluated: true, begin: 3, end: 4}
		if got := isSerializable([]*request{write, read}); got != c.want {
			t.Errorf("%s: serializable is %v, want %v", c.name, got, c.want)
		}
	}
}
