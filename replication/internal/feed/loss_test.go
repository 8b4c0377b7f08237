package feed

import (
	"errors"
	"strings"
	"testing"
)

// Each word is one check, with a letter for each of three owners: o has its original disk, n a new
// one, c is catching up on that, r has been reverted, - is silent, and d has been declared dead.
func TestCheckLoss(t *testing.T) {
	for checks, want := range map[string]string{
		"ooo oo- o-o":                 "intact",
		"ooo o--":                     "unknown",
		"ooo ---":                     "unknown",
		"ooo coo noo nco nno nnc nnn": "intact",
		"ooo roo oro":                 "intact",
		"ooo n-o":                     "unknown",
		"ooo n-o noo":                 "intact",
		"ooo n-o nno":                 "lost",
		"ooo coo cco":                 "lost",
		"ooo nnn":                     "lost",
		"ooo r-- rr-":                 "lost",
		"ooo doo":                     "intact",
		"ooo doo dno":                 "lost",
		"ddo ddo":                     "unknown",
		"oo- ooo onn":                 "lost",
		"o-- -nn":                     "unknown",
		"o-- -nn nnn":                 "lost",
	} {
		var baseline Cursor
		var got string
		for check := range strings.FieldsSeq(checks) {
			next, unknown, err := CheckLoss(&baseline, responseOf(check))
			switch {
			case got == "lost":
				t.Errorf("%s: a loss is reported before %s", checks, check)
			case errors.Is(err, ErrDataLost):
				got = "lost"
			case err != nil:
				t.Fatal(err)
			case unknown.IsEmpty():
				got = "intact"
			default:
				got = "unknown"
			}
			baseline = next
		}
		if got != want {
			t.Errorf("%s: %s, want %s", checks, got, want)
		}
	}
}

func responseOf(check string) *Response {
	r := &Response{History: History{Cluster: 1}, Layout: &Layout{}}
	for part := range r.Layout.parts {
		r.Layout.parts[part].owners = []uint32{0, 1, 2}
	}
	for node, state := range check {
		p := Page{Source: Source{uint32(node), 1}, End: 100, Head: 100}
		switch state {
		case 'd':
			continue
		case 'n':
			p.Disk = 2
		case 'c':
			p.Disk = 2
			p.Incomplete = setOf(5)
		case 'r':
			p.SetReverted()
		}
		r.Layout.members = append(r.Layout.members, p.Node)
		if state != '-' {
			r.Pages = append(r.Pages, p)
		}
	}
	return r
}
