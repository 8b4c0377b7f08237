package executor

import (
	"errors"
	"testing"

	"kvd/cmd/kvd/internal/frontend"
	"kvd/cmd/kvd/internal/frontend/memory"
	"kvd/cmd/kvd/internal/frontend/storetest"
	"kvd/replication/access"
	"kvd/replication/client"
	"kvd/replication/fields"
)

func (fixedBatch) Meter() *memory.Meter { return new(memory.Meter) }

func (fixedBatch) Complete([]error) int { return 0 }

func TestSenderExecutesASequenceThatTheLeaderCannotDecode(t *testing.T) {
	storetest.EachStoreWithFakeTime(t, func(t *testing.T, o frontend.Options) {
		if o.Cluster == nil {
			t.Skip("a standalone node has no leader")
		}
		Lead(o, nil)
		var b fixedBatch
		for _, letter := range "abc" {
			b.commands = append(b.commands, frontend.Command{Keys: [][]byte{key("k")}, Remote: remoteIncrement{},
				Options: frontend.TxnOptions{Meter: new(memory.Meter)},
				Do: func(t frontend.Txn) error {
					t.Put(key("k"), []byte(string(t.Get(key("k")).Value)+string(letter)), 0)
					return t.Step()
				}})
		}
		New(&o).Run(t.Context(), b, frontend.Stride{Width: frontend.MaxConcurrent})
		if v, err := o.Store.Get(t.Context(), key("k"), client.ReadOptions{}); err != nil || len(v.All) != 1 ||
			string(v.All[0]) != "abc" {
			t.Errorf("one step has written %q, %v", v.All, err)
		}
	})
}

func FuzzSequence(f *testing.F) {
	f.Add(fields.AppendField(fields.AppendField(nil, []byte{frontend.Redis}), []byte{frontend.Redis}))
	f.Add(fields.AppendField([]byte{7}, []byte("reply")))
	f.Add(fields.AppendField(nil, []byte{sequenceCommand, 1, frontend.Redis}))
	f.Add([]byte{})
	f.Fuzz(func(t *testing.T, message []byte) {
		decoded := 0
		l := leader{decoders: map[byte]frontend.Decoder{
			frontend.Redis: func([]byte, *access.Guard) (frontend.Job, error) {
				decoded++
				return frontend.Job{}, nil
			}}}
		if _, err := l.decode(append([]byte{sequenceCommand}, message...)); err == nil && decoded == 0 {
			t.Error("an empty sequence was accepted")
		}
		s := outgoingSequence{sources: batchOf("set a; set a").commands}
		err := s.SetResult(message)
		if err == nil && (s.done < 1 || s.done > 2 || s.bytes < 0) || err != nil && !errors.Is(err, errMalformed) {
			t.Errorf("%d commands and %d bytes: %v", s.done, s.bytes, err)
		}
	})
}
