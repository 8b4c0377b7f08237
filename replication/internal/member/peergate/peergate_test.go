package peergate

import (
	"reflect"
	"testing"

	"kvd/replication/internal/member/env"
	"kvd/replication/internal/member/replica"
	"kvd/replication/ring"
)

func TestAdmit(t *testing.T) {
	own := Claim{Cluster: 1, Disk: 10, Generation: 5, Version: 7}
	member := ring.Member{ID: "n2", Addr: "recorded", Disk: 20}
	claim := func(disk, generation, version uint64) *Claim {
		return &Claim{Cluster: 1, Disk: disk, Generation: generation, Version: version}
	}
	restored := func(p *Claim) *Claim { p.Restored = true; return p }
	fresh := func(p *Claim) *Claim { p.Fresh = true; return p }
	for name, x := range map[string]struct {
		from Caller
		want string
	}{
		"the member":                     {Caller{Claim: claim(20, 5, 3)}, ""},
		"an older version":               {Caller{}, ""},
		"an empty disk":                  {Caller{Claim: fresh(claim(21, 0, 1))}, ""},
		"a disk of a later topology":     {Caller{Claim: claim(21, 5, 8)}, ""},
		"late to follow a recovery":      {Caller{Claim: restored(claim(20, 0, 6))}, ""},
		"a restored copy":                {Caller{Claim: restored(claim(21, 5, 7))}, RejectReplaced},
		"a copy that is more up to date": {Caller{Claim: restored(claim(21, 5, 8))}, RejectReplaced},
		"a replaced disk":                {Caller{Claim: claim(21, 5, 6)}, RejectReplaced},
		"a disk from before a recovery":  {Caller{Claim: claim(21, 0, 9)}, RejectReplaced},
		"a recovered copy":               {Caller{Claim: claim(21, 6, 8)}, RejectForked},
		"a new node of a recovered copy": {Caller{Claim: fresh(claim(21, 6, 8))}, RejectForked},
		"a new disk, recovered since":    {Caller{Claim: claim(21, 6, 8), IsReached: true}, ""},
		"a clone":                        {Caller{Claim: claim(20, 5, 7), HasRival: true}, RejectDuplicate},
		"a clone of an older version":    {Caller{HasRival: true}, RejectDuplicate},
		"an empty duplicate":             {Caller{Claim: fresh(claim(21, 0, 1)), HasRival: true}, RejectDuplicate},
		"the original after its clone":   {Caller{Claim: claim(20, 5, 7), HasRival: true, Addr: "recorded"}, ""},
	} {
		if got := admitDisk(own, true, member, x.from); got != x.want {
			t.Errorf("%s: %q, want %q", name, got, x.want)
		}
	}
	if got := admitDisk(own, false, member, Caller{Claim: restored(claim(21, 5, 7))}); got != "" {
		t.Errorf("one copy rejects another: %q", got)
	}
}

func FuzzPeerClaim(f *testing.F) {
	f.Add(Claim{Cluster: 1, Disk: 2, Generation: 3, Version: 4, Restored: true}.Encode())
	f.Add(Claim{Sightings: []replica.Sighting{{Disk: 1, Position: 2}}}.Encode())
	f.Add(Claim{Restored: true, Backup: env.Backup{Moment: 5, Parts: 3}}.Encode())
	f.Fuzz(func(t *testing.T, b []byte) {
		if p := DecodeClaim(b); p != nil && !reflect.DeepEqual(DecodeClaim(p.Encode()), p) {
			t.Errorf("%+v changes when it is encoded", p)
		}
	})
}
