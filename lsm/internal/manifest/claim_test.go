package manifest

import (
	"maps"
	"testing"
)

const claimText = `# needed by "/srv/kvd-test" on "host-2"
5f0c1b7e9a3d2c41/000012-9e3779b97f4a7c15.sst 0000000000000000
5f0c1b7e9a3d2c41/000013-0000000000000001.sst 00000000000000ff
`

func TestClaimGolden(t *testing.T) {
	want := Claim{
		"5f0c1b7e9a3d2c41/000012-9e3779b97f4a7c15.sst": 0,
		"5f0c1b7e9a3d2c41/000013-0000000000000001.sst": 0xff,
	}
	if got := want.Encode("/srv/kvd-test", "host-2"); got != claimText {
		t.Errorf("encoded as %q", got)
	}
	for n := range len(claimText) + 1 {
		got, err := DecodeClaim(claimText[:n])
		if err != nil || !want.Covers(got) || got.Covers(want) != (n == len(claimText)) {
			t.Errorf("the first %d bytes: %v, %v", n, got, err)
		}
	}
}

// An error page must not pass for a claim to nothing.
func TestOtherTextIsNoClaim(t *testing.T) {
	for _, text := range []string{"<html>", "\x00\x00\x00", "# x\nnotes.txt 0\n"} {
		if got, err := DecodeClaim(text); err == nil {
			t.Errorf("%q: %v", text, got)
		}
	}
}

func FuzzDecodeClaim(f *testing.F) {
	f.Add(claimText)
	f.Fuzz(func(t *testing.T, text string) {
		claim, err := DecodeClaim(text)
		if err != nil {
			return
		}
		if again, err := DecodeClaim(claim.Encode(text, text)); err != nil || !maps.Equal(claim, again) {
			t.Errorf("%v has become %v, %v", claim, again, err)
		}
	})
}
