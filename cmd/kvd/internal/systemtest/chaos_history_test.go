package systemtest

import (
	"fmt"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"
)

// chaosKey is the history of a key as its clients see it: each write, its outcome, and the writes
// that its context covered.
type chaosKey struct {
	name   string
	shared bool // written by all clients
	blind  bool // some writes have no context

	mu      sync.Mutex
	writes  []*chaosWrite
	byValue map[string]*chaosWrite // by value
	// The last acknowledged write and its context. They are used only for private keys.
	last        *chaosWrite
	lastContext []byte
}

type chaosWrite struct {
	value   string // unique, even for a delete
	deletes bool
	state   chaosState
	began   time.Time
	ended   time.Time // when the call returned; a write in doubt may take effect later
	// saw lists the writes that the context is known to cover: those that were read, or the
	// writer's previous write.
	saw       []*chaosWrite
	readBegan time.Time // zero unless a read provided the context
	// A blind write replaces whatever its coordinator holds, which may be any write that began
	// before it ended.
	blind bool
}

type chaosState uint8

const (
	chaosInDoubt chaosState = iota
	chaosAcked
	chaosRefused // the cluster reported that the write was not applied
)

func newChaosKey(name string, shared, blind bool) *chaosKey {
	return &chaosKey{name: name, shared: shared, blind: blind, byValue: map[string]*chaosWrite{}}
}

// begin records a write before it is sent.
func (k *chaosKey) begin(w *chaosWrite) {
	k.mu.Lock()
	defer k.mu.Unlock()
	w.began = time.Now()
	k.writes = append(k.writes, w)
	if !w.deletes {
		k.byValue[w.value] = w
	}
}

func (k *chaosKey) end(w *chaosWrite, s chaosState, context []byte) {
	k.mu.Lock()
	defer k.mu.Unlock()
	w.state, w.ended = s, time.Now()
	if s == chaosAcked {
		k.last, k.lastContext = w, context
	}
}

// writesOf maps values to the writes that produced them. Values of unknown or refused writes are
// errors.
func (k *chaosKey) writesOf(values [][]byte) (writes []*chaosWrite, err error) {
	k.mu.Lock()
	defer k.mu.Unlock()
	for _, v := range values {
		w := k.byValue[string(v)]
		switch {
		case w == nil:
			return nil, fmt.Errorf("%s has %q, which was never written", k.name, v)
		case w.state == chaosRefused:
			return nil, fmt.Errorf("%s has %q, which was refused", k.name, v)
		}
		writes = append(writes, w)
	}
	return writes, nil
}

// mayHaveSeen reports whether w can have replaced older.
func (w *chaosWrite) mayHaveSeen(older *chaosWrite) bool {
	for _, x := range w.saw {
		if x == older {
			return true
		}
	}
	return w.blind && (w.state == chaosInDoubt || older.began.Before(w.ended))
}

// earliestRepeat is the shortest time after which a client or a node repeats a write.
const earliestRepeat = 100 * time.Millisecond

// mayHaveMissedRepeat reports whether w can have read the first attempt of older, and not its repeat.
// The repeat then remains as a sibling; see "Safe retries" in docs/consistency.md.
func (w *chaosWrite) mayHaveMissedRepeat(older *chaosWrite) bool {
	return older.ended.Sub(older.began) >= earliestRepeat && !w.readBegan.IsZero() &&
		(w.readBegan.Before(older.ended) || older.state == chaosInDoubt)
}

// check validates the final values of the key. Each acknowledged write must be present, or have
// been superseded by a chain of writes that ends in a present value or a delete. No value may be
// present twice, or after its replacement; see replacements.
func (k *chaosKey) check(values [][]byte) error {
	left, err := k.writesOf(values)
	if err != nil {
		return err
	}
	accounted := k.accounted(left)
	for _, w := range k.writes {
		if w.state == chaosAcked && !accounted[w] {
			return fmt.Errorf("%s has lost %q, which was acknowledged: it has %q", k.name, w.value,
				values)
		}
	}
	replacedBy := k.replacements()
	for i, w := range left {
		if slices.Contains(left[:i], w) {
			return fmt.Errorf("%s has %q twice", k.name, w.value)
		}
		if next := replacedBy[w]; next != nil {
			return fmt.Errorf("%s has %q, which %q had replaced; its call took %v, and the replacement "+
				"began %v after its end", k.name, w.value, next.value, w.ended.Sub(w.began),
				next.began.Sub(w.ended))
		}
	}
	return nil
}

// replacements maps each write that must be gone to a write that replaced it. That write was
// acknowledged, or an acknowledged write has seen it, directly or transitively.
func (k *chaosKey) replacements() map[*chaosWrite]*chaosWrite {
	replacedBy, visited := map[*chaosWrite]*chaosWrite{}, map[*chaosWrite]bool{}
	var visit func(w *chaosWrite)
	visit = func(w *chaosWrite) {
		if visited[w] {
			return
		}
		visited[w] = true
		for _, older := range w.saw {
			if !w.mayHaveMissedRepeat(older) {
				replacedBy[older] = w
			}
			visit(older)
		}
	}
	for _, w := range k.writes {
		if w.state == chaosAcked {
			visit(w)
		}
	}
	return replacedBy
}

// accounted returns the remaining writes, the deletes, and all writes that those may have
// superseded.
func (k *chaosKey) accounted(left []*chaosWrite) map[*chaosWrite]bool {
	queue := append([]*chaosWrite(nil), left...)
	for _, w := range k.writes {
		if w.deletes && w.state != chaosRefused {
			queue = append(queue, w)
		}
	}
	all := map[*chaosWrite]bool{}
	for len(queue) > 0 {
		w := queue[0]
		queue = queue[1:]
		if all[w] {
			continue
		}
		all[w] = true
		if !w.blind {
			queue = append(queue, w.saw...)
			continue
		}
		for _, older := range k.writes {
			if !all[older] && w.mayHaveSeen(older) {
				queue = append(queue, older)
			}
		}
	}
	return all
}

// TestChaosRecord tests the checker itself: it must detect each kind of loss and accept legal
// outcomes.
func TestChaosRecord(t *testing.T) {
	now := time.Now()
	at := func(second int) time.Time { return now.Add(time.Duration(second) * time.Second) }
	write := func(value string, s chaosState, saw ...*chaosWrite) *chaosWrite {
		return &chaosWrite{value: value, state: s, began: at(0), ended: at(0), saw: saw}
	}
	a := write("a", chaosAcked)
	b := write("b", chaosAcked, a)
	doubt := write("doubt", chaosInDoubt, b)
	after := write("after", chaosAcked, doubt)
	gone := write("gone", chaosAcked, b)
	gone.deletes = true
	refused := write("refused", chaosRefused, b)
	blind := write("blind", chaosAcked)
	blind.blind, blind.ended = true, at(1)
	late := write("late", chaosAcked)
	late.began = at(2)
	slow := write("slow", chaosAcked, a)
	slow.ended = at(2)
	readAt := func(second int, value string, saw ...*chaosWrite) *chaosWrite {
		w := write(value, chaosAcked, saw...)
		w.readBegan = at(second)
		return w
	}
	unconfirmed := write("unconfirmed", chaosInDoubt)
	unconfirmed.ended = at(2)
	during := readAt(1, "during", slow)
	for _, c := range []struct {
		writes []*chaosWrite
		left   string // values
		want   string // part of the error
	}{
		{[]*chaosWrite{a}, "a", ""},
		{[]*chaosWrite{a}, "", "lost"},
		{[]*chaosWrite{a}, "a x", "never written"},
		{[]*chaosWrite{a, b}, "b", ""},
		{[]*chaosWrite{a, b}, "a", "lost"},
		{[]*chaosWrite{a, b}, "a b", `"b" had replaced`},
		{[]*chaosWrite{a, b, doubt}, "doubt", ""},
		{[]*chaosWrite{a, b, doubt}, "b", ""},
		{[]*chaosWrite{a, b, doubt}, "b doubt", ""}, // the write in doubt is still propagating
		{[]*chaosWrite{a, b, doubt}, "", "lost"},
		{[]*chaosWrite{a, b, doubt, after}, "after", ""},
		{[]*chaosWrite{a, b, doubt, after}, "b after", "replaced"},
		{[]*chaosWrite{a, b, gone}, "", ""},
		{[]*chaosWrite{a, b, refused}, "refused", "refused"},
		{[]*chaosWrite{a, blind}, "blind", ""},
		{[]*chaosWrite{a, blind}, "a blind", ""}, // the coordinator did not have a
		{[]*chaosWrite{a, blind}, "a", "lost"},
		{[]*chaosWrite{late, blind}, "blind", "lost"},
		{[]*chaosWrite{a, slow, during}, "during", ""},
		{[]*chaosWrite{a, slow, during}, "slow during", ""}, // slow was repeated
		{[]*chaosWrite{a, slow, during}, "slow slow during", "twice"},
		{[]*chaosWrite{unconfirmed, readAt(3, "c", unconfirmed)}, "unconfirmed c", ""}, // a late repeat
		{[]*chaosWrite{a, slow, during}, "slow", "lost"},
		{[]*chaosWrite{a, slow, during}, "a during", "replaced"},
		{[]*chaosWrite{a, slow, during, readAt(3, "c", slow, during)}, "slow c", "replaced"},
		{[]*chaosWrite{a, slow, write("own", chaosAcked, slow)}, "slow own", "replaced"},
		{[]*chaosWrite{a, readAt(-1, "c", a)}, "a c", "replaced"}, // a was too quick for a repeat
	} {
		k := newChaosKey("k", true, true)
		for _, w := range c.writes {
			k.writes = append(k.writes, w)
			k.byValue[w.value] = w
		}
		var values [][]byte
		for v := range strings.FieldsSeq(c.left) {
			values = append(values, []byte(v))
		}
		got := ""
		if err := k.check(values); err != nil {
			got = err.Error()
		}
		if c.want == "" && got != "" || !strings.Contains(got, c.want) {
			t.Errorf("%d writes, %q left: %q, want %q", len(c.writes), c.left, got, c.want)
		}
	}
}
