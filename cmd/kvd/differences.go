package main

import (
	"fmt"

	"kvd/replication"
	"kvd/replication/ring"
	versions "kvd/replication/version"
)

// difference is something that the settings of a node say otherwise than its cluster, which goes on
// as it is: they count when it is founded, or joined.
type difference struct {
	text    string
	command string // makes it true
}

// differences compares the settings with what the data directory knows of the cluster.
func (s *serveSettings) differences(t *ring.Topology) (all []difference) {
	add := func(command, text string, args ...any) {
		all = append(all, difference{fmt.Sprintf(text, args...), command})
	}
	members := map[ring.NodeID]ring.Member{}
	for _, m := range t.Members {
		members[m.ID] = m
	}
	var listed []replication.Member
	if s.cluster != "" {
		listed, _ = parseMembers(s.cluster) // it was checked
	} else {
		self := members[ring.NodeID(s.id)]
		if s.zone != "" {
			self.Zone = s.zone
		}
		if s.weight != 0 {
			self.Weight = s.weight
		}
		listed = []replication.Member{self}
	}
	for _, want := range listed {
		m, isMember := members[want.ID]
		delete(members, want.ID)
		want.Weight = max(want.Weight, 1)
		switch {
		case !isMember:
			add("start it with --join", "%s is listed in --cluster but is not a member", want.ID)
		case want.Zone != m.Zone:
			add(fmt.Sprintf("kvd node set %s --zone %q", m.ID, want.Zone),
				"%s is in zone %q, not %q", m.ID, m.Zone, want.Zone)
		case want.Weight != m.Weight:
			add(fmt.Sprintf("kvd node set %s --weight %d", m.ID, want.Weight),
				"%s has weight %d, not %d", m.ID, m.Weight, want.Weight)
		}
	}
	if s.replicas != 0 && s.replicas != t.Replicas {
		add(fmt.Sprintf("kvd node replicas %d", s.replicas),
			"the replication factor of the cluster is %d, not %d", t.Replicas, s.replicas)
	}
	next, err := t.With(ring.Change{Do: ring.Buckets, Buckets: s.buckets})
	switch {
	case s.buckets == "":
	case err != nil:
		add("kvd bucket set", "the bucket rules of the cluster are %q, not %q", t.Buckets,
			s.buckets)
	case next.Rules().Digest() != t.Rules().Digest():
		add("kvd node buckets "+s.buckets, "the bucket rules of the cluster are %q, not %q",
			t.Buckets, s.buckets)
	}
	return all
}

// unsuitableBuckets reports the Redis and memcached front ends whose bucket is not linearizable.
// Plain writes work there and fill the bucket, after which its rule can no longer be changed, so
// the operator has to learn of it at the start.
func (s *serveSettings) unsuitableBuckets(buckets string) (all []difference) {
	rules, _ := ring.ParseRules(buckets) // they come from the topology
	for _, frontEnd := range []*tcpSettings{&s.redis, &s.memcached} {
		if frontEnd.addr == "off" || rules.Rule(frontEnd.bucket).Next == versions.Linearizable {
			continue
		}
		all = append(all, difference{
			fmt.Sprintf("the bucket %s of --%s is not linearizable, so counters, locks and other "+
				"conditional writes are refused; change its rule before clients write to it",
				frontEnd.bucket, frontEnd.name),
			fmt.Sprintf("kvd bucket set %s linearizable", frontEnd.bucket)})
	}
	return all
}
