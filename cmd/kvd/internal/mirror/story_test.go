package mirror

import (
	"flag"
	"fmt"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"kvd/cmd/kvprove/testform"
	"kvd/replication/client"
)

var budget = flag.Duration("budget", 0, "time for each randomized test; 0 runs a fixed number of seeds")

const storyKeys = 12

// story is a random sequence of writes and faults. The seed chooses them, but not the order in which
// the goroutines of the mirrors run.
type story struct {
	*world
	processes []*process
	writes    int
}

// eachStory runs a test for several seeds, with each type of bucket in turn.
func eachStory(t *testing.T, processes int, test func(s *story)) {
	began := time.Now()
	for seed := uint64(0); seed < testform.Size[uint64](3, 3, 24) || time.Since(began) < *budget; seed++ {
		bucket := []string{"siblings", "atomic", "lww"}[seed%3]
		t.Run(fmt.Sprint(seed, "-", bucket), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				s := &story{world: newWorld(t, seed, bucket)}
				for range processes {
					s.processes = append(s.processes, s.start(s.newMirror()))
					s.await()
				}
				test(s)
			})
		})
	}
}

func (s *story) key(i int) string { return fmt.Sprint(s.prefix, i) }

// write changes a random key in one of the ways that a client can.
func (s *story) write(at *site) {
	s.writes++
	key, ctx := []byte(s.key(s.draw(storyKeys))), s.t.Context()
	value := fmt.Append(nil, s.writes)
	if s.draw(3) == 0 {
		value = []byte("recurring") // a key can return to a state that the cache has seen
	}
	switch s.draw(8) {
	case 0, 1:
		at.must(at.Delete(ctx, key, client.WriteOptions{}))
	case 2:
		at.must(at.Put(ctx, key, value, client.WriteOptions{TTL: time.Duration(1+s.draw(20000)) * time.Millisecond}))
	case 3:
		concurrent := client.WriteOptions{Context: at.get(string(key)).Context}
		at.must(at.Put(ctx, key, value, concurrent))
		if s.prefix == "siblings/" {
			concurrent.TTL = time.Hour
			at.must(at.Put(ctx, key, fmt.Append(nil, s.writes, "b"), concurrent))
		}
	default:
		at.put(string(key), string(value))
	}
}

func (s *story) restart(i int) {
	s.processes[i].crash()
	s.processes[i] = s.start(s.newMirror())
}

func (s *story) sleep(maxMillis int) { time.Sleep(time.Duration(s.draw(maxMillis)) * time.Millisecond) }

// disturb writes both sides, while requests are lost or late and processes crash.
func (s *story) disturb() {
	s.setFaults(10, 20)
	for range 30 {
		switch s.draw(12) {
		case 0:
			s.restart(s.draw(len(s.processes)))
		case 1, 2:
			s.write(s.target)
		case 3:
			s.sleep(2000)
		default:
			s.write(s.source)
		}
		s.sleep(100)
	}
}

// settle ends the faults, and leaves one process running until nothing is in flight.
func (s *story) settle() {
	s.setFaults(0, 0)
	s.restart(0)
	for _, p := range s.processes[1:] {
		p.crash()
	}
	time.Sleep(maxLateness)
	s.await()
}

func TestTargetConverges(t *testing.T) {
	eachStory(t, 2, func(s *story) {
		for round := range 4 {
			s.disturb()
			if round == 2 {
				// Both feeds lose their history, and the processes crash while they compare all keys.
				for _, p := range s.processes {
					p.crash()
				}
				for range 6 {
					s.write(s.source)
					s.write(s.target)
				}
				time.Sleep(3 * time.Minute)
				for range 3 {
					s.restart(0)
					s.sleep(2000)
				}
			}
			s.settle()
			s.wantEqual()
			s.restart(1)
		}
	})
}

// One event of the target can stand for both a write of the mirror and a later one of a client.
func TestOwnWriteHidesNoOther(t *testing.T) {
	eachStory(t, 1, func(s *story) {
		s.source.put(s.key(0), "right")
		for len(s.target.get(s.key(0)).All) == 0 {
			time.Sleep(100 * time.Microsecond)
		}
		s.target.put(s.key(0), "wrong")
		s.await()
		s.wantEqual()
	})
}

// The target has each write that preceded the time in the record, or a later one.
func TestRecordedTimeHolds(t *testing.T) {
	eachStory(t, 1, func(s *story) {
		type write struct {
			at    time.Time
			state string
		}
		var history [storyKeys][]write
		stateOf := func(at *site, i int) string { return fmt.Sprintf("%s", at.get(s.key(i)).All) }
		for i := range history {
			history[i] = []write{{state: stateOf(s.source, i)}}
		}
		s.setFaults(20, 0)
		began := time.Now()
		for step := range 200 {
			switch i := s.draw(storyKeys); s.draw(30) {
			case 0:
				s.restart(0)
			case 1:
				s.source.isCut.Store(true)
			case 2, 3, 4, 5, 6:
				s.source.isCut.Store(false)
			case 7, 8, 9:
				s.source.must(s.source.Delete(s.t.Context(), []byte(s.key(i)), client.WriteOptions{}))
				history[i] = append(history[i], write{time.Now(), stateOf(s.source, i)})
			default:
				s.source.put(s.key(i), fmt.Sprint(step))
				history[i] = append(history[i], write{time.Now(), stateOf(s.source, i)})
			}
			s.sleep(200)
			if step == 150 {
				s.source.isCut.Store(false)
				s.settle()
				s.setFaults(20, 0)
			}
			completeAt := s.record().CompleteAt
			for i, writes := range history {
				for len(writes) > 1 && writes[1].at.Before(completeAt) {
					writes = writes[1:]
				}
				have := stateOf(s.target, i)
				if !slices.ContainsFunc(writes, func(w write) bool { return w.state == have }) {
					s.t.Fatalf("the target is complete at %v, but has %s, not one of %v", completeAt, have, writes)
				}
			}
		}
		if !s.record().CompleteAt.After(began) {
			s.t.Error("the time has never advanced")
		}
	})
}

func TestPromotionProtectsApplications(t *testing.T) {
	eachStory(t, 2, func(s *story) {
		s.disturb()
		s.settle()
		s.restart(1)
		s.await()
		s.setFaults(0, 50)
		for i := range storyKeys {
			s.source.put(s.key(i), "last")
			s.sleep(100)
		}
		s.target.must(promote(s.t.Context(), s.target.side, "dr", false))
		if s.prefix == "lww/" {
			time.Sleep(maxLateness)
		}
		for i := range storyKeys {
			s.target.put(s.key(i), "application")
		}
		time.Sleep(2 * maxLateness)
		for i := range storyKeys {
			if all := s.target.get(s.key(i)).All; !slices.ContainsFunc(all, func(v []byte) bool {
				return string(v) == "application"
			}) {
				s.t.Errorf("%s is %s after the promotion", s.key(i), all)
			}
		}
		if <-s.processes[0].done; s.processes[0].err != nil || !s.record().isPromoted() {
			s.t.Errorf("the mirror has ended with %v and the record %+v", s.processes[0].err, s.record())
		}
	})
}
