package standalone

import (
	"strconv"
	"testing"
)

func TestAbsencesAreBoundedAndMissNoWrite(t *testing.T) {
	t.Parallel()
	var a absences
	fill := func(prefix string) {
		for i := range absencesPerGeneration {
			a.of([]byte(prefix + strconv.Itoa(i)))
		}
	}
	written, kept, evicted := a.of([]byte("written")), a.of([]byte("kept")), a.of([]byte("evicted"))
	fill("a")
	a.end([]byte("written"))
	if a.of([]byte("written")) == written || a.of([]byte("kept")) != kept {
		t.Error("wrong revisions for keys of the older generation")
	}
	fill("b")
	if a.of([]byte("evicted")) == evicted || len(a.recent)+len(a.older) > 2*absencesPerGeneration {
		t.Error("old keys were not evicted")
	}
}
