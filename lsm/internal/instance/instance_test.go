package instance

import (
	"testing"
	"time"

	"kvd/lsm/vfs"
)

func TestCopyIsRecordedBesideItsOrigin(t *testing.T) {
	dir, want := t.TempDir(), Copy{Taken: time.Unix(1_800_000_000, 0), Parts: 3}
	source := Instance{ID: "1-2", Since: time.Unix(5, 0), Dir: "a\ntaken 1 parts 1"}
	if err := MarkCopy(vfs.OS, dir, source, want); err != nil {
		t.Fatal(err)
	}
	if got, isCopy, err := CopyOf(dir); got != want || !isCopy || err != nil {
		t.Errorf("CopyOf: %+v, %v, %v", got, isCopy, err)
	}
	if got, _, err := readOrigin(dir); got != source || err != nil {
		t.Errorf("readOrigin: %+v, %v", got, err)
	}
}

func FuzzParseCopy(f *testing.F) {
	f.Add("kvd-origin \"\" 0 \"\"\ntaken 1800000000 parts 3\n")
	f.Fuzz(func(t *testing.T, text string) {
		if c := parseCopy(text); c.Parts < 0 {
			t.Errorf("%+v", c)
		}
	})
}
