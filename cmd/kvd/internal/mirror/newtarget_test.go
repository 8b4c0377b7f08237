package mirror

import (
	"errors"
	"testing"
	"time"
)

func TestReplacedTargetIsNotOverwritten(t *testing.T) {
	inWorld(t, "app", func(w *world) {
		p := w.start(w.newMirror())
		w.await()
		w.target.isCut.Store(true)
		w.target.recreate(w.prefix)
		w.addUsers()
		w.target.put("app/unrelated", "v")
		w.target.isCut.Store(false)
		time.Sleep(10 * time.Second)
		p.crash()
		if !errors.Is(p.err, errTargetReplaced) || len(w.target.get("app/unrelated").All) != 1 {
			w.t.Fatalf("the mirror has ended with %v, and the target has %v", p.err, w.target.contents(w.prefix))
		}
	})
}
