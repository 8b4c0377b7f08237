package version

import (
	"bytes"
	"math/rand/v2"
	"testing"
)

// Three replicas write and merge at random, once on the heap and once in an arena that overflows. All results must be
// equal, and must stay so until the arena is reset.
func TestArenaGivesTheSameObjectsAsTheHeap(t *testing.T) {
	var arena Arena
	for seed := range uint64(300) {
		rng, policy := rand.New(rand.NewPCG(seed, 1)), Policy(seed%2)
		var onHeap, inArena [3]Object
		var results []Object
		var want [][]byte
		for step := range uint64(12) {
			i, j := rng.IntN(3), rng.IntN(3)
			switch rng.IntN(3) {
			case 0:
				onHeap[i], inArena[i] = Merge(onHeap[i], onHeap[j], policy), arena.Merge(inArena[i], inArena[j], policy)
			case 1:
				if len(onHeap[i].Clock) > 0 {
					inArena[i], _ = arena.DecodeObject(onHeap[i].AppendTo(nil))
				}
			default:
				s := Sibling{Dot: Dot{MakeActor(uint32(i), 1), step + 1}, Stamp: Stamp(step), Value: []byte{byte(step)}}
				onHeap[i] = onHeap[i].Update(onHeap[j].Clock, s, policy)
				inArena[i] = arena.Update(inArena[i], inArena[j].Clock, s, policy)
			}
			results, want = append(results, inArena[i]), append(want, onHeap[i].AppendTo(nil))
		}
		for step, o := range results {
			if got := o.AppendTo(nil); !bytes.Equal(got, want[step]) {
				t.Fatalf("seed %d, step %d: the arena gives %x, the heap %x", seed, step, got, want[step])
			}
		}
		arena.Reset()
	}
}
