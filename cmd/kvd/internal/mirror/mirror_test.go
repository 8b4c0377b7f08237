package mirror

import (
	"bytes"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"kvd/cmd/kvd/internal/cli"
	"kvd/cmd/kvd/internal/hashpages"
	"kvd/cmd/kvprove/testform"
	"kvd/replication/access"
	"kvd/replication/client"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

func inWorld(t *testing.T, bucket string, test func(w *world)) {
	synctest.Test(t, func(t *testing.T) { test(newWorld(t, 1, bucket)) })
}

func TestRefusals(t *testing.T) {
	addRecord := func(at *site, r record) {
		r.Format = recordFormat
		at.must(nil, r.save(at.t.Context(), at.side))
	}
	for want, arrange := range map[string]func(w *world, m *mirror){
		"feed of the source": func(w *world, _ *mirror) { w.source.setFeed("app/", "") },
		"feed of the target": func(w *world, _ *mirror) { w.target.setFeed("app/", "") },
		"the same cluster":   func(_ *world, m *mirror) { m.source.ClusterClient = m.target.ClusterClient },
		"is lww in the source, but siblings": func(w *world, _ *mirror) {
			w.source.change(ring.Change{Do: ring.Bucket, Bucket: "app", Rule: "lww"})
		},
		"already has keys": func(w *world, _ *mirror) { w.target.put("app/x", "v") },
		`such as "app/unrelated"`: func(w *world, m *mirror) {
			r, err := m.checkSides(w.t.Context())
			w.target.must(nil, err)
			r.User, r.Target = "mirror", "another node"
			addRecord(w.target, *r)
			w.target.put("app/unrelated", "v")
		},
		"was promoted": func(w *world, _ *mirror) {
			addRecord(w.target, record{Name: "dr", Prefix: []byte("app/"), PromotedAt: time.Now()})
		},
		"copies the prefix": func(w *world, _ *mirror) {
			addRecord(w.target, record{Name: "dr", Prefix: []byte("app/a")})
		},
		"restored": func(w *world, m *mirror) {
			m.overwrites = true // left over from the first start
			m.acceptedSource = "other"
			addRecord(w.target, record{Name: "dr", Prefix: []byte("app/"), Source: "other"})
		},
		"belongs to the user": func(w *world, m *mirror) {
			m.acceptedSource, _ = m.source.identify(w.t.Context(), m.prefix)
			addRecord(w.target, record{Name: "dr", Prefix: []byte("app/"), User: "other"})
		},
		"into the target": func(w *world, _ *mirror) {
			addRecord(w.target, record{Name: "other", Prefix: []byte("app/a")})
		},
		"into the source": func(w *world, _ *mirror) {
			addRecord(w.source, record{Name: "dr", Prefix: []byte("app/")})
		},
		"already has the user": func(w *world, _ *mirror) {
			addRecord(w.target, record{Name: "other", Prefix: []byte("logs/"), User: "mirror"})
		},
		"authentication enabled": func(w *world, _ *mirror) {
			w.target.changeUsers(access.Change{Do: access.Disable})
		},
		"administrator": func(w *world, _ *mirror) {
			w.target.changeUsers(access.Change{Do: access.GrantRights, Name: "mirror", Admin: true})
		},
		"cannot write": func(w *world, _ *mirror) {
			w.target.changeUsers(access.Change{Do: access.RevokeRights, Name: "mirror",
				Grants: []access.Grant{{Prefix: []byte("app/"), Rights: access.Write}}})
		},
	} {
		inWorld(t, "app", func(w *world) {
			m := w.newMirror()
			w.source.put("app/k", "v")
			arrange(w, m)
			before := w.target.contents("")
			_, err := m.open(w.t.Context())
			_, isRefusal := errors.AsType[*cli.UsageError](err)
			if !isRefusal && !errors.Is(err, client.ErrBadRequest) || !strings.Contains(err.Error(), want) {
				w.t.Errorf("%v, want a refusal with %q", err, want)
			}
			if !maps.Equal(before, w.target.contents("")) {
				w.t.Errorf("%s: the target has been written", want)
			}
		})
	}
}

func TestFirstCopyBatchesRequestsToTheSource(t *testing.T) {
	inWorld(t, "app", func(w *world) {
		var pairs []client.Pair
		for i := range 3000 {
			pairs = append(pairs, client.Pair{Key: fmt.Append(nil, "app/", i), Value: []byte("v")})
		}
		w.source.must(nil, w.source.PutAll(w.t.Context(), pairs, client.WriteOptions{}, nil))
		w.start(w.newMirror())
		w.await()
		w.wantEqual()
		if n := w.source.requests.Load(); n > 100 {
			w.t.Errorf("%d requests to the source for %d keys", n, len(pairs))
		}
	})
}

// A key that fails holds back the time and the cursors, but no other key.
func TestFailedKeyIsRetried(t *testing.T) {
	for _, failing := range []string{"source", "target"} {
		inWorld(t, "atomic", func(w *world) {
			w.source.put("atomic/bad", "v")
			p := w.start(w.newMirror())
			w.await()
			at := map[string]*site{"source": w.source, "target": w.target}[failing]
			at.refuses.Store(new(func(kind wire.Kind, key []byte) bool {
				return string(key) == "atomic/bad" && (failing == "source" || kind == wire.KindTransact)
			}))
			w.target.put("atomic/bad", "accident")
			failedAt := time.Now()
			time.Sleep(time.Second)
			w.source.put("atomic/good", "v")
			time.Sleep(45 * time.Second)
			if r := w.record(); r.CompleteAt.After(failedAt) || !strings.Contains(r.Problem, "atomic/bad") {
				w.t.Errorf("the record is %+v", r)
			}
			if len(w.target.get("atomic/bad").All) != 1 || len(w.target.get("atomic/good").All) != 1 {
				w.t.Errorf("the target has %v", w.target.contents("atomic/"))
			}
			p.crash()
			at.refuses.Store(nil)
			w.start(w.newMirror())
			w.await()
			w.wantEqual()
		})
	}
}

// A standalone node resets only all partitions at once, so the test supplies the batches.
func TestResetOfSomePartitions(t *testing.T) {
	inWorld(t, "app", func(w *world) {
		m := w.newMirror()
		r, err := m.open(w.t.Context())
		w.target.must(nil, err)
		s := m.newSession(r)
		w.target.put("app/deleted", "v")
		s.copier.cache.set([]byte("app/deleted"), digestOfRead(w.target.get("app/deleted")))
		w.source.put("app/missing", "v")
		w.source.put("app/elsewhere", "v")
		reset := []ring.Partition{ring.PartitionOf([]byte("app/deleted")), ring.PartitionOf([]byte("app/missing"))}
		w.source.isCut.Store(true)
		time.AfterFunc(15*time.Second, func() { w.source.isCut.Store(false) })
		for _, b := range []batch{{from: m.target, Changes: client.Changes{Reset: reset, Source: r.Target}},
			{from: m.source, Changes: client.Changes{Reset: reset, Source: r.Source}}} {
			w.target.must(nil, s.apply(w.t.Context(), b))
		}
		if keys := slices.Collect(maps.Keys(w.target.contents("app/"))); !slices.Equal(keys, []string{"app/missing"}) {
			w.t.Errorf("the target has %v", keys)
		}
	})
}

// Neither an event nor the retry of a key may copy from a source that has been replaced.
func TestReplacedSourceStopsTheMirror(t *testing.T) {
	inWorld(t, "app", func(w *world) {
		w.source.put("app/k", "newest")
		m := w.newMirror()
		p := w.start(m)
		w.await()
		w.source.recreate(w.prefix)
		retry := &task{key: []byte("app/k")}
		c := copier{source: m.source, target: m.target, guard: m.guard}
		c.run(w.t.Context(), []*task{retry})
		<-p.done
		if !errors.Is(retry.err, errSourceReplaced) || !errors.Is(p.err, errSourceReplaced) ||
			len(w.target.get("app/k").All) != 1 || statusOf(w.record(), time.Now()).State != "stopped" {
			w.t.Fatalf("the retry has ended with %v, the mirror with %v, and the record is %+v", retry.err, p.err,
				w.record())
		}
		m = w.newMirror()
		m.acceptedSource, _ = m.source.identify(w.t.Context(), m.prefix)
		w.start(m)
		w.await()
		w.wantEqual()
	})
}

func TestTimeOfAnotherTargetIsNotReported(t *testing.T) {
	inWorld(t, "app", func(w *world) {
		w.source.put("app/k", "v")
		p := w.start(w.newMirror())
		w.await()
		p.crash()
		old := w.record()
		w.target.recreate(w.prefix)
		w.addUsers()
		w.target.must(nil, old.save(w.t.Context(), w.target.side))
		if !w.record().CompleteAt.IsZero() {
			w.t.Error("an empty target is reported as complete")
		}
		w.start(w.newMirror())
		w.await()
		w.wantEqual()
	})
}

func (w *world) differences() (found []string) {
	w.target.must(nil, w.newMirror().listDifferences(w.t.Context(), func(key []byte, kind string) error {
		found = append(found, string(key)+" "+kind)
		return nil
	}))
	slices.Sort(found)
	return found
}

func TestDryRun(t *testing.T) {
	inWorld(t, "app", func(w *world) {
		for key, values := range map[string][2]string{"app/a": {"1", "1"}, "app/b": {"1", "2"}, "app/c": {"1", ""},
			"app/d": {"", "1"}, "other/e": {"1", "2"}} {
			for i, at := range []*site{w.source, w.target} {
				if values[i] != "" {
					at.put(key, values[i])
				}
			}
		}
		before := w.target.contents("")
		want := []string{"app/b different", "app/c only-in-source", "app/d only-in-target"}
		if got := w.differences(); !slices.Equal(got, want) || !maps.Equal(before, w.target.contents("")) {
			w.t.Errorf("the differences are %q, and the target has %v", got, w.target.contents(""))
		}
	})
}

func TestLargeHash(t *testing.T) {
	testform.Slow(t)
	inWorld(t, "atomic", func(w *world) {
		key, ctx := []byte("atomic/hash"), w.t.Context()
		kind := hashpages.HashKind
		store := func(at *site, fields int, value string) {
			var all []hashpages.Field
			for i := range fields {
				all = append(all, hashpages.Field{Name: fmt.Append(nil, i), Value: bytes.Repeat([]byte(value), 50+i)})
			}
			at.must(nil, hashpages.Pairs(kind, key, all, func(k, v []byte) error {
				var o client.WriteOptions
				if !hashpages.IsPart(k) {
					o.TTL = time.Hour
				}
				_, err := at.Put(ctx, k, v, o)
				return err
			}))
		}
		wantCopy := func() {
			w.t.Helper()
			w.await()
			want, wantRoot, err := readHash(ctx, w.source.side, key)
			have, root, err2 := readHash(ctx, w.target.side, key)
			if err != nil || err2 != nil || len(want) == 0 || fmt.Sprint(want) != fmt.Sprint(have) ||
				hashpages.KindOf(root.Value) != kind ||
				root.Expires != wantRoot.Expires || root.Expires == 0 || len(w.differences()) > 0 {
				w.t.Fatalf("%d fields, want %d; errors: %v, %v", len(have), len(want), err, err2)
			}
		}
		store(w.source, 600, "a")
		w.start(w.newMirror())
		wantCopy()
		store(w.target, 600, "b")
		wantCopy()

		// The time advances although the hash changes all the time.
		began := time.Now()
		for i := range 25 {
			store(w.source, 200+i, "c")
			time.Sleep(time.Second)
		}
		if w.record().CompleteAt.Sub(began) < 20*time.Second {
			w.t.Errorf("after 25 seconds, the record is %+v", w.record())
		}
		wantCopy()
		store(w.source, 2, "d")
		wantCopy()
		kind = hashpages.SetKind
		store(w.source, 3200, "")
		wantCopy()
	})
}

// A process that was paused must not replace a later state with that of an old event.
func TestOldEventIsReadAgain(t *testing.T) {
	inWorld(t, "app", func(w *world) {
		m := w.newMirror()
		r, err := m.open(w.t.Context())
		w.target.must(nil, err)
		w.source.put("app/k", "old")
		b := m.source.feed(m.prefix, false).next(w.t.Context(), nil, pollWait)
		w.source.put("app/k", "new")
		w.target.put("app/k", "new")
		time.Sleep(maxEventAge)
		w.target.must(nil, m.newSession(r).apply(w.t.Context(), b))
		if len(b.Keys) != 1 {
			w.t.Errorf("the batch has %d keys", len(b.Keys))
		}
		w.wantEqual()
	})
}

// A second process holds an old event while the operator waits for the first and promotes.
func TestWaitOutlastsTheEventsOfAnotherProcess(t *testing.T) {
	inWorld(t, "atomic", func(w *world) {
		w.start(w.newMirror())
		w.await()
		m := w.newMirror()
		r, err := m.open(w.t.Context())
		w.target.must(nil, err)
		s := m.newSession(r)
		w.target.must(s.prepare(w.t.Context()))
		w.source.put("atomic/k", "old")
		b := m.source.feed(m.prefix, false).next(w.t.Context(), nil, pollWait)
		w.source.put("atomic/k", "new")
		w.await()
		w.target.must(nil, s.apply(w.t.Context(), b))
		w.target.must(promote(w.t.Context(), w.target.side, "dr", false))
		w.wantEqual()
	})
}

func TestIncompleteTargetIsPromotedOnlyByForce(t *testing.T) {
	inWorld(t, "app", func(w *world) {
		w.source.put("app/k", "v")
		w.target.must(w.newMirror().open(w.t.Context()))
		if _, err := promote(w.t.Context(), w.target.side, "dr", false); err == nil {
			w.t.Fatal("an empty target has been promoted")
		}
		w.target.must(w.newMirror().open(w.t.Context())) // it still has its rights
		if r, err := promote(w.t.Context(), w.target.side, "dr", true); err != nil || !r.CompleteAt.IsZero() {
			w.t.Fatal(r, err)
		}
	})
}

func TestSiblingsKeepTheirOrder(t *testing.T) {
	inWorld(t, "app", func(w *world) {
		concurrent := client.WriteOptions{Context: w.source.get("app/k").Context}
		for _, value := range []string{"b", "c", "a"} {
			w.source.must(w.source.Put(w.t.Context(), []byte("app/k"), []byte(value), concurrent))
			time.Sleep(time.Second)
		}
		w.start(w.newMirror())
		w.await()
		if got := fmt.Sprintf("%s", w.target.get("app/k").All); got != "[a c b]" {
			w.t.Errorf("the siblings are %s", got)
		}
	})
}
