package backup

import (
	"testing"

	"kvd/lsm"
)

// Version 1.2 would restore the records of an unknown application as plain pairs, but refuses a
// format above 1.
func TestCheckedApplicationNeedsNewerFormat(t *testing.T) {
	for id, want := range map[lsm.ApplicationID]int{7 | lsm.ApplicationOnly: 1, 7 | lsm.ApplicationChecked: 2} {
		data, err := (&Part{Database: "1", Whose: uint64(id)}).encode()
		if err != nil {
			t.Fatal(err)
		}
		if p, _, err := decodeHeader(data); err != nil || p.Format != want {
			t.Errorf("ID %x: format %d, %v", id, p.Format, err)
		}
	}
}
