package gate

import (
	"bytes"
	"context"
	"errors"
	"testing"

	"kvd/lsm/kv"
	"kvd/netquic"
	"kvd/replication/fields"
	"kvd/replication/wire"
)

// dataRequests returns requests of every kind that has keys. first is the first key or the prefix,
// and last is the last key of a request with several.
func dataRequests(first, last string) (reqs [][]byte) {
	a, b, value := []byte(first+"a"), []byte(last+"b"), make([]byte, 100)
	upper := append([]byte(last[:len(last)-1]), last[len(last)-1]+1)
	var batch kv.Batch
	batch.Put(a, value)
	batch.Delete(b)
	for _, r := range []wire.Request{{Kind: wire.KindGet, Key: a}, {Kind: wire.KindPut, Key: a, Value: value},
		{Kind: wire.KindDelete, Key: a}, {Kind: wire.KindApply, Ops: wire.AppendOperations(nil, &batch)},
		{Kind: wire.KindScan, Lower: a, Upper: upper}} {
		reqs = append(reqs, r.AppendTo(nil))
	}
	envelope := func(ops ...*wire.Op) (body []byte) {
		for _, op := range ops {
			body = fields.AppendField(body, op.Encode())
		}
		return body
	}
	read, write := &wire.Op{Kind: wire.KindRead, Key: a}, &wire.Op{Kind: wire.KindWrite, Key: a, Value: value}
	expiring := wire.NewBatch(&batch)
	expiring.TTL = 1000
	for _, op := range []*wire.Op{read, write, expiring, {Kind: wire.KindPage, Lower: a, Upper: upper},
		{Kind: wire.KindExplain, Key: a},
		{Kind: wire.KindChange, Key: a, Make: wire.Change{If: wire.IfValue, Have: value, Value: value}},
		{Kind: wire.KindDigest, Value: wire.AppendDigestRequest(nil, 1, [][]byte{a, b})},
		{Kind: wire.KindMultiRead, Value: envelope(read, &wire.Op{Kind: wire.KindRead, Key: b})},
		{Kind: wire.KindMultiWrite, Value: envelope(write, wire.NewBatch(&batch))}} {
		reqs = append(reqs, op.Encode())
	}
	return reqs
}

func checkOf(req []byte) check {
	if kind := wire.Kind(req[0]); kind == wire.KindMultiRead || kind == wire.KindMultiWrite {
		return checkMulti
	}
	return ruleOf(req).check
}

func TestCheckDoesNotAllocate(t *testing.T) {
	f := newFixture(t)
	f.Unprotected = OperatorOnly
	for _, token := range []string{f.app, f.root} {
		c := f.login(t, netquic.Credentials{Token: token})
		for _, req := range dataRequests("app/", "app/") {
			check := checkOf(req)
			if n := testing.AllocsPerRun(20, func() {
				if err := c.allow(check, req); err != nil {
					t.Fatal(err)
				}
			}); n != 0 {
				t.Errorf("%s: %v allocations", wire.Kind(req[0]), n)
			}
		}
	}
}

func BenchmarkCheck(b *testing.B) {
	f := newFixture(b)
	for _, caller := range []struct{ name, token string }{{"administrator", f.root}, {"user", f.app}} {
		c := f.login(b, netquic.Credentials{Token: caller.token})
		for _, req := range dataRequests("app/", "app/") {
			if !ruleOf(req).isData {
				continue
			}
			b.Run(caller.name+"/"+wire.Kind(req[0]).String(), func(b *testing.B) {
				b.ReportAllocs()
				for b.Loop() {
					if _, isRefused := c.TryCall(req, nil); isRefused {
						b.Fatal("refused")
					}
				}
			})
		}
	}
}

// usage collects what a node would read and write for a request. It uses the decoders that the node
// uses to execute requests, and none of the code of the checks.
type usage struct {
	read, written [][]byte
	ranges        [][2][]byte
}

func (u *usage) Put(key, _ []byte) { u.written = append(u.written, key) }
func (u *usage) Delete(key []byte) { u.written = append(u.written, key) }

// add adds a request. It returns false if the node would reject some of it as malformed.
func (u *usage) add(req []byte) (isValid bool) {
	if r, err := wire.DecodeRequest(req); err == nil {
		switch {
		case r.Kind == wire.KindGet:
			u.read = append(u.read, r.Key)
		case r.Kind == wire.KindScan:
			u.ranges = append(u.ranges, [2][]byte{r.Lower, r.Upper})
		case r.Kind.Writes():
			r.Fill(u)
		}
		return true
	}
	if r, err := wire.DecodeSnapshotRequest(req); err == nil {
		u.read = append(u.read, r.Keys...)
		if r.Step == wire.SnapshotOpen || r.Step == wire.SnapshotPage {
			u.ranges = append(u.ranges, [2][]byte{r.Lower, r.Upper})
		}
		return true
	}
	if _, keys, err := wire.DecodeDigestRequest(req); err == nil {
		u.read = append(u.read, keys...)
		return true
	}
	if elements, err := wire.DecodeMulti(req); err == nil {
		isValid = true
		for _, element := range elements {
			isValid = u.add(element) && isValid
		}
		return isValid
	}
	op, err := wire.DecodeOp(req)
	switch op.Kind {
	case wire.KindRead, wire.KindExplain:
		u.read = append(u.read, op.Key)
		if op.IsCapture {
			u.read = append(u.read, op.Lower) // a prefix, as for a journal
		}
	case wire.KindJournal, wire.KindAwait:
		// Grants are prefixes, so a user who may read the prefix itself may read every key with it.
		u.read = append(u.read, op.Key)
	case wire.KindPage:
		u.ranges = append(u.ranges, [2][]byte{op.Lower, op.Upper})
		if op.NeedsWrite && bytes.Compare(op.Lower, op.Upper) < 0 {
			// A readable range lies within one grant, so its first key decides about writing it.
			u.written = append(u.written, op.Lower)
		}
	case wire.KindTransact:
		u.addTxn(op.Txn)
	case wire.KindWrite, wire.KindChange, wire.KindBatch:
		if op.Kind == wire.KindBatch && op.Check() != nil {
			return false
		}
		u.written = append(u.written, op.Key)
		for _, w := range op.Others {
			u.written = append(u.written, w.Key)
		}
		if op.HasContext || op.Make.If != wire.Always || op.Make.Do == wire.DoAdd {
			u.read = append(u.read, op.Key)
		}
	}
	return err == nil
}

func (u *usage) addTxn(txn *wire.Txn) {
	u.read = append(u.read, txn.Reads...)
	for _, c := range txn.Checks {
		u.read = append(u.read, c.Key)
	}
	if txn.Hold {
		u.written = append(u.written, u.read...)
	}
	for _, w := range txn.Writes {
		u.written = append(u.written, w.Key)
		if w.Add {
			u.read = append(u.read, w.Key)
		}
	}
}

// isAllowed reports whether the user "app" of the fixture may do all of u.
func (u *usage) isAllowed() bool {
	has := func(key []byte, prefix string) bool { return bytes.HasPrefix(key, []byte(prefix)) }
	ok := true
	for _, key := range u.read {
		ok = ok && (has(key, "app/") || has(key, "ro/"))
	}
	for _, key := range u.written {
		ok = ok && (has(key, "app/") || has(key, "wo/"))
	}
	for _, r := range u.ranges {
		lower, upper := r[0], string(r[1])
		ok = ok && upper != "" && (string(lower) >= upper ||
			has(lower, "app/") && upper <= "app0" || has(lower, "ro/") && upper <= "ro0")
	}
	return ok
}

func (u *usage) hasEmptyRange() bool {
	return len(u.ranges) > 0 && len(u.ranges[0][1]) > 0 && bytes.Compare(u.ranges[0][0], u.ranges[0][1]) >= 0
}

// recordingNode records the usage of the requests that reach it.
type recordingNode struct{ usage }

func (n *recordingNode) TryCall(req, dst []byte) ([]byte, bool) { n.add(req); return dst, false }

func (n *recordingNode) Call(_ context.Context, req, dst []byte) ([]byte, error) {
	n.add(req)
	return wire.AppendError(dst, wire.ErrDraining), nil
}

// FuzzCheckAgreesWithDecoders checks that nothing forbidden reaches the node, and that a valid
// request is refused only if something in it is forbidden.
func FuzzCheckAgreesWithDecoders(f *testing.F) {
	for _, first := range []string{"app/", "ro/", "wo/", "x/"} {
		for _, last := range []string{"app/", "ro/", "wo/"} {
			for _, req := range dataRequests(first+"{t}", last+"{t}") {
				f.Add(req)
			}
			a, b := []byte(first+"a"), []byte(last+"b")
			for _, txn := range []wire.Txn{{Reads: [][]byte{b, a}}, {Reads: [][]byte{a}, Hold: true},
				{Checks: []wire.Check{{Key: a}}, Writes: []wire.TxnWrite{{Key: b}}},
				{Writes: []wire.TxnWrite{{Key: b}, {Key: a, Add: true}}},
				{Writes: []wire.TxnWrite{{Key: b}, {Key: a, Delete: true}}}} {
				f.Add(wire.NewTransact(&txn).Encode())
			}
			for _, op := range []wire.Op{{Kind: wire.KindJournal, Key: a}, {Kind: wire.KindAwait, Key: a},
				{Kind: wire.KindRead, Key: a, Synced: true, IsCapture: true, Lower: a[:1]},
				{Kind: wire.KindPage, Lower: a, Upper: b, NeedsWrite: true}} {
				f.Add(op.Encode())
			}
			for step := range wire.SnapshotRelease + 1 {
				f.Add((&wire.SnapshotRequest{Step: step, Lower: a, Upper: b, Keys: [][]byte{b, a}}).Op().Encode())
			}
			f.Add((&wire.Op{Kind: wire.KindJournal}).Encode())
		}
	}
	fix := newFixture(f)
	c := fix.login(f, netquic.Credentials{Token: fix.app})
	f.Fuzz(func(t *testing.T, req []byte) {
		fix.log.Reset()
		node := &recordingNode{}
		c.node = node
		_, _ = send(c, req)
		if !node.isAllowed() {
			t.Fatalf("%x reached the node with %q", req, node.usage)
		}
		var u usage
		if !u.add(req) || checkOf(req) == nil || u.hasEmptyRange() {
			return
		}
		if err := c.allow(checkOf(req), req); (err == nil) != u.isAllowed() ||
			err != nil && !errors.Is(err, wire.ErrDenied) {
			t.Fatalf("%x with %q: %v", req, u, err)
		}
	})
}
