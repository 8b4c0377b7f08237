package frontend

import "testing"

func TestReadListHasEachKeyOnceAndNoticesRepeatedTags(t *testing.T) {
	list := ReadList{MaxKeys: 4}
	for _, step := range []struct {
		name             string
		index            int
		isAdded, repeats bool
	}{
		{"a", 0, true, false}, {"{t}1", 1, true, false}, {"a", 0, true, false}, {"{t}1", 1, true, false},
		{"{t}2", 2, true, true}, {"{t}2", 2, true, true}, {"b", 3, true, true}, {"c", -1, false, true},
	} {
		isAdded := list.Add([]byte("p/"), []byte(step.name))
		index := list.Index([]byte("p/" + step.name))
		if isAdded != step.isAdded || index != step.index || list.HasRepeatedTag != step.repeats {
			t.Fatalf("%+v: added %v at %d to %q; repeats: %v", step, isAdded, index, list.Keys, list.HasRepeatedTag)
		}
	}

	kept := list.Keys[0]
	list.Reset()
	list.MaxKeys = 1
	if list.Add([]byte("q/"), []byte("z")); string(kept) != "p/a" || list.Index(kept) >= 0 {
		t.Errorf("after a reset, an earlier key is %q at %d", kept, list.Index(kept))
	}
}
